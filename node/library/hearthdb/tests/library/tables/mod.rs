//! Declared tables, the row check and backfills.

mod backfills;
mod catalog;
mod defaults;
mod edge_cases;
mod guide;
mod row_check;
mod stale_releases;

use hearth::Table;
use hearth::testing::Cluster;
use serde_json::Value;

use crate::api;

const JSON: Table<Value, u64> = Table::new("users/");

async fn stored(cluster: &Cluster, id: u64) -> Value {
    cluster.store(0).get(JSON.key(id)).await.unwrap().unwrap().value
}

/// Returns the backfills and row checks in the status that `node` reports.
async fn table_scans(cluster: &Cluster, node: usize) -> Value {
    api(cluster, node).get_json("/v1/cluster").await.unwrap()["table_scans"].take()
}
