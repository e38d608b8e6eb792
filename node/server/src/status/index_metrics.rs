//! Gauges of the indexes. Their names come from requests, so they are not labels.

use hearthdb_monitoring::metrics::{gauge, gauge_vec};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::query::IndexState;
use prometheus::{IntGauge, IntGaugeVec, Registry};

pub(crate) struct IndexMetrics {
    indexes: IntGaugeVec,
    entries: IntGauge,
    pending_rows: IntGauge,
}

impl IndexMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let by_state = "Number of indexes that are building, ready, failed or dropping.";
        let pending = "Number of rows that the running index builds have yet to read.";
        Ok(Self {
            indexes: gauge_vec(registry, "hearth_indexes", by_state, "state")?,
            entries: gauge(registry, "hearth_index_entries", "Number of entries in all indexes.")?,
            pending_rows: gauge(registry, "hearth_index_pending_rows", pending)?,
        })
    }

    pub(crate) fn update(&self, view: &State) {
        let [mut building, mut ready, mut failed, mut dropping] = [0; 4];
        let (mut entries, mut pending_rows) = (0, 0);
        for index in view.index_statuses() {
            entries += index.entries;
            match index.state {
                IndexState::Building => {
                    building += 1;
                    pending_rows += index.rows.saturating_sub(index.rows_done);
                }
                IndexState::Ready => ready += 1,
                IndexState::Failed(_) => failed += 1,
                IndexState::Dropping => dropping += 1,
            }
        }
        for (state, count) in
            [("building", building), ("ready", ready), ("failed", failed), ("dropping", dropping)]
        {
            self.indexes.with_label_values(&[state]).set(count);
        }
        self.entries.set(i64::try_from(entries).unwrap_or(i64::MAX));
        self.pending_rows.set(i64::try_from(pending_rows).unwrap_or(i64::MAX));
    }
}
