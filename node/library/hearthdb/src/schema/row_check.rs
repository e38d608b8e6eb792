//! Keeps a new release from serving rows that it cannot read, or that its backfills cannot fill.
//!
//! The check writes nothing. It is repeated until an operator has corrected the rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_api::tables::TableScan;
use hearthdb_raft::{RaftStore, ReadError};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::status::table_scans::PAUSED_REASON;
use hearthdb_server::table_follower::wait_for_store;
use hearthdb_store::backend::Declaration;
use hearthdb_store::schema::TableDeclaration;
use tokio::time::{Instant, sleep};

use crate::schema::scan::{LOGGED_ROWS_MAX, Report, describe_undecodable, test_rows};

/// The delay before the next attempt doubles, because that reads whole tables.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

pub(super) async fn wait_until_passed(
    node: &Arc<NodeState>,
    tables: &[TableDeclaration],
    indexes: &[Declaration],
) {
    let check = RowCheck { node, raft: wait_for_store(node).await, tables, indexes };
    let mut retry_delay = RETRY_DELAY_MIN;
    loop {
        let started = Instant::now();
        match check.run().await {
            Ok(lines) if lines.is_empty() => {
                tracing::info!(took = ?started.elapsed(), "this release can read its tables");
                return node.hosted.table_scans.set_failure(None);
            }
            Ok(lines) => record_failure(node, &lines),
            Err(error) => tracing::warn!(%error, "the row check is delayed"),
        }
        sleep(retry_delay.max(started.elapsed())).await;
        retry_delay = (2 * retry_delay).min(RETRY_DELAY_MAX);
    }
}

/// Also logs the failure, if it is new.
fn record_failure(node: &NodeState, lines: &[String]) {
    let summary = if lines.iter().any(|line| line.contains(PAUSED_REASON)) {
        "this release is not ready, because a backfill lacks capacity. Delete data or raise the limit \
         below, and this node continues. See the runbook of the alert HearthBackfillFailing"
    } else {
        "this release is not ready, because of the rows below. If a field is new, make it an Option or \
         give it #[serde(default)]. If the rows are wrong, correct them, and this node continues. See \
         the runbook of the alert HearthRowCheckFailed"
    };
    let failure = Some([summary, &lines.join("\n")].join("\n"));
    if node.hosted.table_scans.failure() != failure {
        tracing::error!("{summary}");
        // One message would be truncated.
        lines.iter().for_each(|line| tracing::error!("{line}"));
        node.hosted.table_scans.set_failure(failure);
    }
}

struct RowCheck<'a> {
    node: &'a Arc<NodeState>,
    raft: &'a RaftStore,
    tables: &'a [TableDeclaration],
    indexes: &'a [Declaration],
}

impl RowCheck<'_> {
    /// Returns the lines that describe the failed rows.
    async fn run(&self) -> Result<Vec<String>, ReadError> {
        // The check must see the writes that this node has missed.
        self.raft.linearizable_view().await?;
        let mut lines = Vec::new();
        for prefix in BTreeSet::from_iter(self.tables.iter().map(|table| table.prefix.as_str())) {
            let report = self.scan(prefix).await?;
            lines.extend(summarize(&report.status));
            for (key, reason) in report.failures.iter().take(LOGGED_ROWS_MAX) {
                lines.push(format!("{:?}: {reason}", String::from_utf8_lossy(key)));
            }
        }
        if lines.is_empty() {
            for backfill in self.node.hosted.table_scans.list() {
                lines.extend(summarize(&backfill));
                let rows = backfill.failures.iter();
                lines.extend(rows.map(|row| format!("{:?}: {}", row.key, row.error)));
            }
        }
        Ok(lines)
    }

    async fn scan(&self, prefix: &str) -> Result<Report, ReadError> {
        let tables = Vec::from_iter(self.tables.iter().filter(|table| table.prefix == prefix));
        let indexes = self.indexes.iter().filter(|index| index.definition.prefix() == prefix);
        let indexes = Vec::from_iter(indexes);
        let test = |key: &str, json: &[u8]| check_row(&tables, &indexes, key, json);
        let mut report = Report::new(self.node, prefix, None);
        let mut pass = report.begin_pass(self.raft)?;
        let is_repeated = self.node.hosted.table_scans.failure().is_some();
        while let Some(page) = pass.next_page(self.raft)? {
            report.count_page(&pass, &page);
            // The status keeps the failed rows of the previous attempt, until this one has a result.
            if !is_repeated {
                report.publish();
            }
            for (key, result) in test_rows(self.raft, page, test).await {
                if let Err(reason) = result {
                    report.fail(key, &reason);
                }
            }
        }
        report.end_check();
        Ok(report)
    }
}

fn check_row(
    tables: &[&TableDeclaration],
    indexes: &[&Declaration],
    key: &str,
    json: &[u8],
) -> Result<(), String> {
    for table in tables {
        table
            .check_row(key, json)
            .map_err(|error| describe_undecodable(&error, &table.type_name))?;
    }
    for index in indexes {
        if let Some(field) = index.unfillable_field(json) {
            return Err(format!(
                "its JSON lacks the field {:?}, so the index {} does not find it. Make the field an \
                 Option and fill it with a backfill, or store it through a Table<serde_json::Value>",
                field.path, index.definition
            ));
        }
    }
    Ok(())
}

fn summarize(scan: &TableScan) -> Option<String> {
    let rows = scan.rows_failed;
    let noun = if rows == 1 { "row" } else { "rows" };
    (rows > 0).then(|| format!("{} fails for {rows} {noun}", scan.subject()))
}
