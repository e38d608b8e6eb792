//! Compares all declared indexes with the limits, before the first of them is built.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_model::index::{IndexDefinition, IndexLimits};
use hearthdb_raft::RaftStore;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_state::state::contents::State;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fails if an application declares more indexes than any cluster takes.
pub(super) fn check(declared: &[IndexDefinition]) -> Result<(), String> {
    match find_excess(&[], declared, IndexLimits::LATEST) {
        Some((index, limit)) => {
            Err(format!("index {index}: {limit}. Remove some from the program"))
        }
        None => Ok(()),
    }
}

/// Waits until the cluster can take the `declared` indexes beside those that it has. Meanwhile, the node is
/// not ready, and says why.
pub(super) async fn wait_for_capacity(node: &NodeState, declared: &[IndexDefinition]) {
    let mut reported = None;
    while !declared.is_empty() {
        if let Some(store) = node.store.get()
            && let Some(result) = check_cluster(store, declared).await
        {
            let failure = result.err();
            if let Some(failure) = failure.as_ref().filter(|_| failure != reported) {
                tracing::error!("{failure}");
            }
            node.hosted.indexes.failure.lock().clone_from(&failure);
            if failure.is_none() {
                return;
            }
            reported = failure;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns `None` during an outage, which is logged elsewhere. A restart needs no quorum.
async fn check_cluster(
    store: &RaftStore,
    declared: &[IndexDefinition],
) -> Option<Result<(), String>> {
    if declared.iter().all(|index| store.is_index_ready(index.name())) {
        return Some(Ok(()));
    }
    store.catch_up_with_leader().await.ok()?;
    let read = |state: &State| (Arc::clone(&state.indexes), state.index_limits());
    let (indexes, limits) = store.peek(read).ok()?;
    let existing = Vec::from_iter(indexes.all_serving().map(|index| &index.definition));
    let Some((index, limit)) = find_excess(&existing, declared, limits) else {
        return Some(Ok(()));
    };
    let upgrade = match limits == IndexLimits::LATEST {
        true => "",
        false => ", or raise the limit with `hearth cluster upgrade --commit`",
    };
    Some(Err(format!(
        "the index {index} cannot be built: {limit}. Remove unused ones with `hearth index drop`{upgrade}"
    )))
}

/// Returns the first of `declared` that does not fit, and describes the limit.
fn find_excess<'a>(
    existing: &[&'a IndexDefinition],
    declared: &'a [IndexDefinition],
    limits: IndexLimits,
) -> Option<(&'a IndexDefinition, String)> {
    let mut names = BTreeSet::from_iter(existing.iter().map(|index| index.name()));
    let mut prefixes = Vec::from_iter(existing.iter().map(|index| index.prefix()));
    for index in declared.iter().filter(|index| names.insert(index.name())) {
        if let Some(limit) = limits.exceeded_by(index.prefix(), &prefixes) {
            let scope = if limit == limits.row_indexes_max { "row" } else { "cluster" };
            return Some((
                index,
                format!("the limit of {limit} indexes for a {scope} has been reached"),
            ));
        }
        prefixes.push(index.prefix());
    }
    None
}
