//! The status and the metrics of this node's backfills and row checks.
//!
//! They keep no state in the store, so the status of a cluster comes from its members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use hearthdb_api::tables::{TableScan, TableScanState};
use hearthdb_monitoring::metrics::{counter_vec, gauge_vec};
use hearthdb_raft::{Encoding, RaftStore, Topic};
use parking_lot::{Mutex, RwLock};
use prometheus::{IntCounterVec, IntGaugeVec, Registry};

use crate::request::problem::{Code, Problem};
use crate::status::unready::Unready;

/// A member's [`TableScans::list`].
pub const TOPIC: Topic<(), Vec<TableScan>> = Topic::report("table_scans", Encoding::JSON);
/// A member's [`TableScans::is_stale`].
pub const STALE_TOPIC: Topic<(), bool> = Topic::report("stale_release", Encoding::JSON);
/// The prefixes of a member's tables.
pub const DECLARED_TOPIC: Topic<(), Vec<String>> = Topic::report("declared_tables", Encoding::JSON);
/// The backfill of the defaults of an index or a search is named by this, and the name of that.
pub const DEFAULTS_PREFIX: &str = "defaults:";
/// Begins the reason of the row at which a backfill has paused.
pub const PAUSED_REASON: &str = "the backfill has paused until the store has capacity";

/// The latest report of each backfill and row check.
pub struct TableScans {
    /// By their subjects.
    scans: Mutex<BTreeMap<String, TableScan>>,
    failure: Mutex<Option<String>>,
    /// The indexes and searches that lack a row, because its default cannot be stored.
    incomplete_indexes: RwLock<BTreeSet<String>>,
    is_stale: AtomicBool,
    remaining: IntGaugeVec,
    changed: IntCounterVec,
    failed: IntGaugeVec,
    check_failed: IntGaugeVec,
}

impl TableScans {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            scans: Mutex::default(),
            failure: Mutex::default(),
            incomplete_indexes: RwLock::default(),
            is_stale: AtomicBool::new(false),
            remaining: gauge_vec(
                registry,
                "hearth_backfill_remaining_rows",
                "Number of rows that the backfill's current pass has yet to read.",
                "backfill",
            )?,
            changed: counter_vec(
                registry,
                "hearth_backfill_changed_rows_total",
                "Number of rows that the backfill has changed on this node.",
                &["backfill"],
            )?,
            failed: gauge_vec(
                registry,
                "hearth_backfill_failed_rows",
                "Number of rows that the backfill cannot read or fill.",
                "backfill",
            )?,
            check_failed: gauge_vec(
                registry,
                "hearth_row_check_failed_rows",
                "Number of rows that keep this node's release from starting, because it cannot read \
                 them or they violate one of its new indexes.",
                "table",
            )?,
        })
    }

    /// Replaces the previous report of the same backfill or row check.
    pub fn publish(&self, scan: &TableScan) {
        self.scans.lock().insert(scan.subject(), scan.clone());
        let Some(name) = &scan.backfill else { return self.count_failed_rows(&scan.table) };
        self.remaining.with_label_values(&[name]).set(scan.rows_remaining.cast_signed());
        self.failed.with_label_values(&[name]).set(scan.rows_failed.cast_signed());
        let changed = self.changed.with_label_values(&[name]);
        changed.inc_by(scan.rows_changed.saturating_sub(changed.get()));
        match name.strip_prefix(DEFAULTS_PREFIX) {
            Some(index) if scan.rows_failed > 0 => {
                self.incomplete_indexes.write().insert(index.to_owned());
            }
            Some(index) => _ = self.incomplete_indexes.write().remove(index),
            None => {}
        }
    }

    /// Fails if a query of `index` would omit a row that relies on a default. A public route may return
    /// the error, so it names no row.
    pub fn check_defaults(&self, index: &str) -> Result<(), Problem> {
        if !self.incomplete_indexes.read().contains(index) {
            return Ok(());
        }
        let detail = format!(
            "the index {index} lacks rows whose default cannot be stored. Run `hearth status` for \
             the rows and their remedy"
        );
        Err(Problem::new(Code::IndexUnavailable, detail).with_retryable(false))
    }

    /// Removes a row check that has passed.
    pub fn remove(&self, scan: &TableScan) {
        if self.scans.lock().remove(&scan.subject()).is_some() {
            self.count_failed_rows(&scan.table);
        }
    }

    fn count_failed_rows(&self, table: &str) {
        let scans = self.scans.lock();
        let checks = scans.values().filter(|scan| scan.backfill.is_none() && scan.table == table);
        let rows: u64 = checks.map(|scan| scan.rows_failed).sum();
        self.check_failed.with_label_values(&[table]).set(rows.cast_signed());
    }

    /// Returns the description of the rows that keep a new release from becoming ready, if any do.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Sets [`TableScans::failure`].
    pub fn set_failure(&self, failure: Option<String>) {
        *self.failure.lock() = failure;
    }

    /// Returns whether this node's release or build is stale, so that it runs no backfill.
    pub fn is_stale(&self) -> bool {
        self.is_stale.load(Ordering::Relaxed)
    }

    /// Sets [`TableScans::is_stale`], and returns `true` on the first call.
    pub fn mark_stale(&self) -> bool {
        !self.is_stale.swap(true, Ordering::Relaxed)
    }

    /// Returns the scans of this node.
    pub fn list(&self) -> Vec<TableScan> {
        let is_held_up = self.failure.lock().is_some();
        let mut scans = Vec::from_iter(self.scans.lock().values().cloned());
        for scan in scans.iter_mut().filter(|scan| is_held_up && scan.rows_failed > 0) {
            if scan.state == TableScanState::Watching {
                scan.state = TableScanState::Failed;
            }
        }
        scans
    }

    /// Describes the scan that the node's start waits for. The probes are public, so this names no row.
    pub(crate) fn unready_reason(&self) -> Option<Unready> {
        if let Some(failure) = &*self.failure.lock() {
            return Some(Unready::new(if failure.contains(PAUSED_REASON) {
                "a backfill has paused until the store has capacity. Delete data, raise the limit \
                 that `hearth status` names, or roll back"
            } else {
                "this release cannot read or fill some rows. Correct those that `hearth status` or \
                 this node's log lists, or roll back"
            }));
        }
        let scans = self.scans.lock();
        let scan = scans.values().find(|scan| scan.state == TableScanState::Scanning)?;
        let rows = scan.rows_done + scan.rows_remaining;
        let detail = format!("running {}: {} of {rows} rows", scan.subject(), scan.rows_done);
        Some(Unready::new("running a backfill or a row check").with_detail(detail))
    }
}

/// Returns the scans of all members. One that is unreachable reports none.
pub async fn query_members(store: &RaftStore) -> Vec<TableScan> {
    let mut scans = query_lists(store, &TOPIC).await;
    scans.sort_by_cached_key(|scan| (scan.subject(), scan.node.clone()));
    scans
}

/// Concatenates the lists with which the members respond to `topic`.
pub async fn query_lists<T: Send>(store: &RaftStore, topic: &Topic<(), Vec<T>>) -> Vec<T> {
    store.query_members(topic).await.into_iter().flat_map(|(_, _, list)| list).collect()
}

/// Returns the prefixes of each member's tables, by its ID. One that is unreachable is missing.
pub async fn query_declared_tables(store: &RaftStore) -> BTreeMap<u64, Vec<String>> {
    let responses = store.query_members(&DECLARED_TOPIC).await;
    responses.into_iter().map(|(id, _, tables)| (id, tables)).collect()
}

/// Returns the names of the members whose release is stale. One that is unreachable is not among them.
pub async fn query_stale_members(store: &RaftStore) -> Vec<String> {
    let responses = store.query_members(&STALE_TOPIC).await;
    responses.into_iter().filter_map(|(_, name, is_stale)| is_stale.then_some(name)).collect()
}

/// Returns the IDs of the members that do not respond.
pub async fn query_unreachable_members(store: &RaftStore) -> BTreeSet<u64> {
    let mut ids = BTreeSet::from_iter(store.member_names().into_iter().map(|(id, _)| id));
    for (id, ..) in store.query_members(&STALE_TOPIC).await {
        ids.remove(&id);
    }
    ids
}
