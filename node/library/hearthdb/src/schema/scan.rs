//! Tests the rows of a [followed](hearthdb_server::table_follower) table, and reports the results.

use std::any::Any;
use std::collections::BTreeMap;
use std::error::Error as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use hearthdb_api::tables::{RowFailure, TableScan, TableScanState};
use hearthdb_raft::{RaftStore, ReadError};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::table_follower::{Row, RowBatch, TablePass, batches};
use hearthdb_state::command::key::Key;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_store::{Code, Error};

/// Maximum numbers of failed rows that are remembered, logged, and listed in the status.
const REMEMBERED_ROWS_MAX: usize = 1000;
pub(super) const LOGGED_ROWS_MAX: usize = 100;
const LISTED_ROWS_MAX: usize = 10;
/// Maximum length of a reason, and of a key in the status.
const TEXT_CHARS_MAX: usize = 512;

pub(super) fn current_rows(raft: &RaftStore, keys: &[Key]) -> Result<Vec<Row>, ReadError> {
    // A view makes the next writes copy their paths through the trees.
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let (view, _) = raft.local_view()?;
    Ok(keys.iter().map(|key| (key.clone(), view.pin(key))).collect())
}

/// Passes the value of each row to `test`, and returns its result or the reason why the row fails. A
/// deleted row has the default result.
pub(super) async fn test_rows<R: Default>(
    raft: &RaftStore,
    rows: Vec<Row>,
    test: impl Fn(&str, &[u8]) -> Result<R, String>,
) -> Vec<(Key, Result<R, String>)> {
    let mut results = Vec::with_capacity(rows.len());
    for RowBatch { keys, records } in batches(rows) {
        let mut values = read_values(raft, &records).await.into_iter();
        for (key, exists) in keys {
            let Some(value) = exists.then(|| values.next()).flatten() else {
                results.push((key, Ok(R::default())));
                continue;
            };
            let result = value.and_then(|json| {
                let key = str::from_utf8(&key).map_err(|_| "the key is not UTF-8. Delete it")?;
                let test = AssertUnwindSafe(|| test(key, &json));
                catch_unwind(test).unwrap_or_else(|panic| Err(describe_panic(&*panic)))
            });
            results.push((key, result));
            // The node may be serving requests.
            tokio::task::consume_budget().await;
        }
    }
    results
}

/// A value that no member can read fails only its own row.
async fn read_values(
    raft: &RaftStore,
    records: &[PinnedRecord],
) -> Vec<Result<bytes::Bytes, String>> {
    if let Ok(values) = raft.read_values(records, true).await {
        return values.into_iter().map(Ok).collect();
    }
    let mut values = Vec::new();
    for record in records {
        values.push(raft.read_value(record).await.map_err(|error| error.to_string()));
    }
    values
}

/// Returns the reason why a row has failed, without the wording that is meant for a visitor.
pub(super) fn describe(error: &Error) -> String {
    match error.source() {
        Some(cause) if error.code() == Code::Internal => cause.to_string(),
        Some(cause) => format!("{} ({cause})", error.full_detail()),
        None => error.full_detail().to_owned(),
    }
}

/// Like [`describe`], for the row itself. The fault is as likely in the type as in the row.
pub(super) fn describe_undecodable(error: &Error, table_type: &str) -> String {
    match error.source() {
        Some(cause) => format!("{cause}, for {table_type}"),
        None => format!("the key is not one of {table_type}"),
    }
}

pub(super) fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    let message = owned.or(panic.downcast_ref::<&str>().copied());
    format!("the application panicked: {}", message.unwrap_or("see the log"))
}

/// The progress and the failed rows of a backfill or a row check.
pub(super) struct Report {
    node: Arc<NodeState>,
    pub(super) status: TableScan,
    /// The first failed rows, with their reasons.
    pub(super) failures: BTreeMap<Key, String>,
    /// The number of other failures, which only a complete pass can lower.
    pub(super) forgotten_failures: u64,
    /// The row at which a backfill has paused for lack of capacity, with the reason. It stands for all rows
    /// that are left, so only a complete pass clears it.
    pub(super) pause: Option<(Key, String)>,
}

impl Report {
    pub(super) fn new(node: &Arc<NodeState>, table: &str, backfill: Option<&str>) -> Self {
        let status = TableScan {
            table: table.to_owned(),
            backfill: backfill.map(str::to_owned),
            index: None,
            node: node.name.clone(),
            state: TableScanState::Waiting,
            rows_done: 0,
            rows_remaining: 0,
            rows_changed: 0,
            rows_unchanged: 0,
            rows_failed: 0,
            failures: Vec::new(),
        };
        let node = Arc::clone(node);
        Self { node, status, failures: BTreeMap::new(), forgotten_failures: 0, pause: None }
    }

    /// Begins a pass over the table.
    pub(super) fn begin_pass(&mut self, raft: &RaftStore) -> Result<TablePass, ReadError> {
        let pass = TablePass::begin(raft, &self.status.table)?;
        self.status.state = TableScanState::Scanning;
        self.status.rows_done = 0;
        self.status.rows_remaining = pass.rows_remaining;
        Ok(pass)
    }

    /// Counts the latest `page` of `pass`.
    pub(super) fn count_page(&mut self, pass: &TablePass, page: &[Row]) {
        self.status.rows_done += page.len() as u64;
        self.status.rows_remaining = pass.rows_remaining;
    }

    /// Records a failed row. Returns whether that is news, and one of the first hundred.
    pub(super) fn fail(&mut self, key: Key, reason: &str) -> bool {
        if self.failures.len() >= REMEMBERED_ROWS_MAX && !self.failures.contains_key(&key) {
            self.forgotten_failures += 1;
            return false;
        }
        let is_new = self.failures.insert(key, truncate(reason)).is_none();
        is_new && self.failures.len() <= LOGGED_ROWS_MAX
    }

    /// Returns whether there may be unfilled rows that only another pass finds.
    pub(super) fn needs_pass(&self) -> bool {
        self.forgotten_failures > 0 || self.pause.is_some()
    }

    /// Makes the report visible in the status and the metrics.
    pub(super) fn publish(&mut self) {
        let failure = |(key, reason): (&Key, &String)| RowFailure {
            key: truncate(&String::from_utf8_lossy(key)),
            error: reason.clone(),
        };
        let failures = self.pause.iter().map(|(key, reason)| (key, reason)).chain(&self.failures);
        self.status.rows_failed = failures.clone().count() as u64 + self.forgotten_failures;
        self.status.failures = failures.take(LISTED_ROWS_MAX).map(failure).collect();
        self.node.hosted.table_scans.publish(&self.status);
    }

    /// Publishes that a backfill has ended. Nothing would retry its failed rows, so it forgets them.
    pub(super) fn stop(&mut self) {
        self.status.state = TableScanState::Stopped;
        self.status.rows_remaining = 0;
        self.failures.clear();
        self.forgotten_failures = 0;
        self.pause = None;
        self.publish();
    }

    /// Publishes the result of a row check, or removes the check if it has passed.
    pub(super) fn end_check(&mut self) {
        self.status.state = TableScanState::Failed;
        if self.failures.is_empty() {
            self.node.hosted.table_scans.remove(&self.status);
        } else {
            self.publish();
        }
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
