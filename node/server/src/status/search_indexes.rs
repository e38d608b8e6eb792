//! The search indexes of this node, with their status and metrics. `hearthdb-search` implements them.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hearthdb_api::search::{SearchIndexState, SearchIndexStatus};
use hearthdb_monitoring::metrics::gauge_vec;
use hearthdb_raft::{Encoding, Topic};
use hearthdb_store::schema::Defaults;
use parking_lot::RwLock;
use prometheus::{IntGaugeVec, Registry};

use crate::request::node_state::NodeState;
use crate::status::unready::Unready;

/// The topic of the query that returns a member's [`SearchIndexes::list`].
pub const TOPIC: Topic<(), Vec<SearchIndexStatus>> =
    Topic::report("search_indexes", Encoding::JSON);

/// Starts an index on a node. The future waits until it is ready or has failed.
type Start = dyn Fn(&Arc<NodeState>) -> BoxFuture<'static, ()> + Send + Sync;

/// A search that an application declares.
#[derive(Clone)]
pub struct SearchDeclaration {
    /// Such as `notes/:search:title,body:by:user`.
    pub name: String,
    /// The prefix of its table.
    pub table: String,
    /// The fields that a node must fill in, if there may be any.
    pub defaults: Option<Defaults>,
    pub start: Arc<Start>,
}

/// The indexes by their names.
pub struct SearchIndexes {
    indexes: RwLock<BTreeMap<String, Arc<dyn Any + Send + Sync>>>,
    statuses: RwLock<BTreeMap<String, SearchIndexStatus>>,
    ready: IntGaugeVec,
    lag_revisions: IntGaugeVec,
    disk_bytes: IntGaugeVec,
    skipped_rows: IntGaugeVec,
}

impl SearchIndexes {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let gauge = |name, help| gauge_vec(registry, name, help, "index");
        Ok(Self {
            indexes: RwLock::default(),
            statuses: RwLock::default(),
            ready: gauge(
                "hearth_search_ready",
                "1 if the search index serves searches, or else 0.",
            )?,
            lag_revisions: gauge(
                "hearth_search_lag_revisions",
                "Number of revisions that are over a second old, and that the search index lacks.",
            )?,
            disk_bytes: gauge("hearth_search_disk_bytes", "Size of the search index's file.")?,
            skipped_rows: gauge(
                "hearth_search_skipped_rows",
                "Number of rows that no search finds, because they are not JSON or have no scope.",
            )?,
        })
    }

    /// Adds an index, and returns whether its name is new.
    pub fn insert(&self, name: String, index: Arc<dyn Any + Send + Sync>) -> bool {
        let mut indexes = self.indexes.write();
        !indexes.contains_key(&name) && indexes.insert(name, index).is_none()
    }

    pub fn get<T: Any + Send + Sync>(&self, name: &str) -> Option<Arc<T>> {
        Arc::clone(self.indexes.read().get(name)?).downcast().ok()
    }

    /// Returns the names in ascending order.
    pub fn names(&self) -> Vec<String> {
        self.indexes.read().keys().cloned().collect()
    }

    /// Replaces the previous status of the same index.
    pub fn publish(&self, status: SearchIndexStatus) {
        for (gauge, value) in [
            (&self.ready, u64::from(status.state == SearchIndexState::Ready)),
            (&self.lag_revisions, status.lag_revisions.unwrap_or(0)),
            (&self.disk_bytes, status.disk_bytes),
            (&self.skipped_rows, status.skipped_rows),
        ] {
            gauge.with_label_values(&[&status.name]).set(value.cast_signed());
        }
        self.statuses.write().insert(status.name.clone(), status);
    }

    pub fn list(&self) -> Vec<SearchIndexStatus> {
        self.statuses.read().values().cloned().collect()
    }

    /// Waits until the indexes that were ready have saved their revisions, after their watches have stopped.
    pub async fn wait_until_stopped(&self) {
        while self.list().iter().any(|index| index.state == SearchIndexState::Ready) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// The probes are public, so this names no table.
    pub(crate) fn unready_reason(&self) -> Option<Unready> {
        let statuses = self.statuses.read();
        let building = statuses.values().find(|it| it.state == SearchIndexState::Building)?;
        let detail = format!("building a search index: {} rows so far", building.rows);
        Some(Unready::new("building a search index").with_detail(detail))
    }
}
