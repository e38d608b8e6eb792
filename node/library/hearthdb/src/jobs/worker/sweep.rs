//! Deletes the keys of the [steps](QueueKeys::steps) whose job has ended.
//!
//! The transaction that ends a job cannot do that: it may be a client's, and the keys may exceed its limits. A job
//! moves atomically, so one that a view lacks has ended, even if the view is stale.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::time::Duration;

use hearthdb_raft::RaftStore;
use hearthdb_server::status::jobs::state_range;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::contents::State;
use hearthdb_store::queue::layout::{JobLocation, JobState, QueueKeys};
use hearthdb_store::{Id, Store, Table};
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(raft: &RaftStore, store: &Store, keys: QueueKeys<'_>) -> Infallible {
    let mut locations = HashMap::new();
    loop {
        sleep(INTERVAL).await;
        // The dispatcher reports a node that cannot read.
        let orphans = raft.unchecked_view().map(|view| find_orphans(&view, keys, &mut locations));
        for prefix in orphans.unwrap_or_default() {
            let deleted = store.list(Table::<()>::new("").within(prefix.as_str())).delete();
            if let Err(error) = deleted.await {
                tracing::warn!(prefix, %error, "cannot delete the steps of a job that has ended; retrying");
                break;
            }
        }
    }
}

/// Returns the prefixes to delete. `locations` remembers the other jobs, so that a long queue is read only when
/// one of them has moved.
fn find_orphans(
    view: &State,
    keys: QueueKeys<'_>,
    locations: &mut HashMap<Id, JobLocation>,
) -> Vec<String> {
    let folders = list_folders(view, keys);
    let known = std::mem::take(locations);
    let mut missing = HashSet::new();
    for &(id, _) in &folders {
        let likely = [JobLocation::running(id), JobLocation::failed(id)];
        let mut likely = likely.into_iter().chain(known.get(&id).copied());
        match likely.find(|job| view.get(keys.job(*job).as_str()).is_some()) {
            Some(job) => _ = locations.insert(id, job),
            None => _ = missing.insert(id),
        }
    }
    // A job that has started is never scheduled again.
    for state in [JobState::Interrupted, JobState::Retrying, JobState::Waiting] {
        for record in view.range(&state_range(keys, state)) {
            if missing.is_empty() {
                return Vec::new();
            }
            if let Some(job) = keys.parse(record.key()).filter(|job| missing.remove(&job.id)) {
                locations.insert(job.id, job);
            }
        }
    }
    let orphans = folders.into_iter().filter(|(id, _)| missing.contains(id));
    orphans.map(|(id, folder)| keys.steps_of(id, folder)).collect()
}

/// Returns each job that has such keys, with their folder.
fn list_folders(view: &State, keys: QueueKeys<'_>) -> Vec<(Id, Id)> {
    let mut folders = Vec::new();
    let mut rest = KeyRange::prefix(keys.steps());
    loop {
        let Some(record) = view.range(&rest).next() else { return folders };
        rest = rest.after(record.key());
        if let Some((id, folder)) = keys.parse_step(record.key()) {
            folders.push((id, folder));
            if let Some(end) = KeyRange::prefix(keys.steps_of(id, folder)).end {
                // A key that a client has written may spell its IDs otherwise, and sort later.
                rest.start = rest.start.max(end);
            }
        }
    }
}
