//! Delivers this node's [requests for data](hearthdb_state::value_log::replicas) that it cannot read,
//! and responds to those of the other members.
//!
//! A request is a topic on the admin channel, so that a large value never delays a vote. It goes to
//! all members at once, so that one that is down costs no time. That includes this node: it may have
//! the value of a record that came from another member's history.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use hearthdb_io::codec;
use hearthdb_io::threads::blocking::{BlockingPool, blocking};
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::replica;
use hearthdb_state::state::contents::State;
use hearthdb_state::types::member::Member;
use hearthdb_state::value_log::ValueRef;
use hearthdb_state::value_log::replicas::{ReplicaCall, ReplicaRequestV1};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::consensus::state_machine::replacement::last_copy_error;
use crate::consensus::state_machine::{StateHandle, no_state};
use crate::store::leader_router::REPORT_TIMEOUT;
use crate::store::status::RepairReport;
use crate::transport::handshake::message::Channel;
use crate::transport::peers::Peers;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::topic::{Encoding, Topic};

/// The response is `None` if the member has no copy.
pub(super) const TOPIC: Topic<ReplicaRequestV1, Option<Bytes>> =
    Topic::new("raft/replica", Encoding::RECORD, Encoding::RECORD);
pub(super) const REPORT_TOPIC: Topic<(), RepairReport> =
    Topic::report("raft/repairs", Encoding::RECORD);
/// Time for which a member is waited for, if it is slow or behind.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a request is repeated to a member that is behind or cannot read its copy.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of requests in flight, and of reads on behalf of other members.
pub(super) const CONCURRENCY_MAX: usize = 16;
/// Limits of the values that a member reads for one request of [`check_values_exist`].
const CHECK_RECORDS_MAX: usize = 1024;
const CHECK_BYTES_MAX: usize = 4 << 20;
/// Size of the keys and revisions at which such a request ends. With one more key, it fits in an admin
/// frame.
const CHECK_KEY_BYTES_MAX: usize = 32 << 10;
/// The records of each request after one has failed. A rotating disk, which needs 10 ms per seek, reads
/// them within [`TIMEOUT`].
const CHECK_RECORDS_SLOW_MAX: usize = 64;

/// Delivers `calls` until the future is dropped.
pub(super) async fn deliver(
    mut calls: mpsc::Receiver<ReplicaCall>,
    peers: Arc<Peers>,
    state: StateHandle,
) {
    let (peers, state, reads) = (&*peers, &state, &BlockingPool::new(CONCURRENCY_MAX));
    stream::poll_fn(|cx| calls.poll_recv(cx))
        .for_each_concurrent(CONCURRENCY_MAX, |(request, caller)| async move {
            // The caller may have stopped waiting.
            drop(caller.send(fetch(peers, state, reads, &request).await));
        })
        .await;
}

async fn fetch(
    peers: &Peers,
    state: &StateHandle,
    reads: &BlockingPool,
    request: &ReplicaRequestV1,
) -> io::Result<Bytes> {
    let membership = state.membership();
    let ask = async |id: u64, member: &Member| {
        if id == peers.node_id {
            return respond(state, reads, request.clone()).await;
        }
        ask(peers, id, member, request).await.map_err(|error| error.to_string())
    };
    let mut responses = FuturesUnordered::new();
    for (id, member) in membership.nodes() {
        let response = ask(*id, member);
        responses.push(async move { (member, response.await) });
    }
    let mut failures = Vec::new();
    while let Some((member, response)) = responses.next().await {
        match response {
            Ok(Some(response)) if is_valid(request, &response) => return Ok(response),
            Ok(None) => {}
            Ok(Some(_)) | Err(_) => {
                let error = response.err().unwrap_or_else(|| "corrupt copy".to_owned());
                tracing::debug!(member = member.name, error, "failed to fetch a copy");
                failures.push(member.name.as_str());
            }
        }
    }
    Err(match &failures[..] {
        [] => io::Error::new(io::ErrorKind::NotFound, "no other member has a copy"),
        names => io::Error::other(format!("{} did not supply a copy", names.join(", "))),
    })
}

fn is_valid(request: &ReplicaRequestV1, response: &[u8]) -> bool {
    match *request {
        ReplicaRequestV1::Value { bytes, digest, .. } => {
            let received = ValueRef::new(0, response);
            (received.bytes, received.digest) == (bytes, digest)
        }
        _ => true,
    }
}

/// Returns one member's response to `request`.
async fn ask(
    peers: &Peers,
    id: u64,
    member: &Member,
    request: &ReplicaRequestV1,
) -> Result<Option<Bytes>, CallError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match TOPIC.call(&peers.link(Channel::Admin, id, &member.peer), request, TIMEOUT).await {
            Ok(Ok(response)) => return Ok(response),
            // A connection to a member that has restarted fails once.
            Ok(Err(_)) | Err(CallError::NoResponse(_)) if Instant::now() < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Ok(Err(reason)) => return Err(CallError::NoResponse(reason)),
            Err(error) => return Err(error),
        }
    }
}

/// Verifies that `member` can read, or has overwritten, every value that `own` can read. Otherwise
/// `own` may have the last copy, and must not be discarded. A failed read makes the member repair
/// its file, so a later call succeeds.
///
/// # Errors
/// Names the first such key, or fails if the member does not respond.
pub(super) async fn check_values_exist(
    own: State,
    peers: &Peers,
    id: u64,
    member: &Member,
) -> io::Result<()> {
    let mut rest = KeyRange::all();
    let mut records_max = CHECK_RECORDS_MAX;
    loop {
        let (view, range) = (own.clone(), rest.clone());
        let records = blocking(move || next_stored_records(&view, &range, records_max)).await?;
        let Some((last, _)) = records.last() else {
            return Ok(());
        };
        let after_these = rest.after(last);
        let revision = own.revision();
        let request = ReplicaRequestV1::Unreadable { records, revision };
        let response = match ask(peers, id, member, &request).await {
            Err(_) if records_max > CHECK_RECORDS_SLOW_MAX => {
                records_max = CHECK_RECORDS_SLOW_MAX;
                continue;
            }
            response => response.map_err(io::Error::other)?,
        };
        rest = after_these;
        let name = &member.name;
        let response = response.ok_or_else(|| io::Error::other(format!("{name} has no state")))?;
        let (view, keys): (_, Vec<Key>) = (own.clone(), codec::decode("keys", &response)?);
        let is_readable =
            move |key: &Key| view.pin(key).is_some_and(|it| it.read_uncached().is_ok());
        if let Some(key) = blocking(move || keys.into_iter().find(is_readable)).await? {
            return Err(last_copy_error(name, &key.to_string_lossy()));
        }
    }
}

/// Returns the keys and revisions of the next records with a stored value, for one request.
fn next_stored_records(state: &State, range: &KeyRange, records_max: usize) -> Vec<(Key, u64)> {
    let (mut records, mut bytes, mut key_bytes) = (Vec::new(), 0, 0);
    for record in state.range(range) {
        let Some(value) = record.stored_value() else {
            continue;
        };
        records.push((record.key().into(), record.revision));
        bytes += value.bytes as usize;
        key_bytes += record.key().len() + size_of_val(&record.revision);
        if records.len() == records_max
            || key_bytes >= CHECK_KEY_BYTES_MAX
            || bytes >= CHECK_BYTES_MAX
        {
            break;
        }
    }
    records
}

/// Returns a member's report, or `None` if it is unreachable or slow.
pub(super) async fn fetch_report(peers: &Peers, id: u64, member: &Member) -> Option<RepairReport> {
    let link = peers.link(Channel::Admin, id, &member.peer);
    let response = tokio::time::timeout(REPORT_TIMEOUT, REPORT_TOPIC.call(&link, &(), TIMEOUT));
    response.await.ok()?.ok()?.ok()
}

/// Responds to a member's `request`.
///
/// # Errors
/// Returns a message if a later request may succeed.
pub(super) async fn respond(
    state: &StateHandle,
    reads: &BlockingPool,
    request: ReplicaRequestV1,
) -> Result<Option<Bytes>, String> {
    // This node's files may have a copy, so it must not deny that.
    let view = state.with_state(State::clone).ok_or_else(|| no_state().to_string())?;
    let is_trusted = state.quarantine().cause().is_none();
    let read = reads.run(move || {
        // Only a value can be verified by the caller.
        let is_verifiable = matches!(request, ReplicaRequestV1::Value { .. });
        Ok(if is_trusted || is_verifiable { replica::respond(&view, &request)? } else { None })
    });
    // A disk that hangs must not block the channel.
    let read = tokio::time::timeout(TIMEOUT, read).await;
    let read = read.unwrap_or_else(|elapsed| Err(elapsed.into()));
    read.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use hearthdb_state::command::key::KeyRange;

    use super::*;
    use crate::store::maintenance::history_size::HistorySpaceV1;
    use crate::testing::golden;

    #[test]
    fn golden_bytes() {
        let (key, revision) = (|| "k".into(), 258);
        let value = ReplicaRequestV1::Value { key: key(), revision, bytes: 1, digest: 2 };
        let record = ReplicaRequestV1::Record { key: key(), revision };
        let changes = ReplicaRequestV1::Changes {
            range: KeyRange::single("k"),
            after: (1, 2),
            revision,
            events_max: 3,
        };
        let unreadable = ReplicaRequestV1::Unreadable { records: vec![(key(), 1)], revision };
        let report = RepairReport { repairs: 1, lost_values: 2 };
        let space = HistorySpaceV1 {
            free_bytes: 1,
            free_min: 2,
            non_current_bytes: 3,
            uncollectable_bytes: 4,
        };
        let written = [
            ("value", codec::encode("", &value)),
            ("record", codec::encode("", &record)),
            ("changes", codec::encode("", &changes)),
            ("unreadable", codec::encode("", &unreadable)),
            ("response", codec::encode("", &Some(Bytes::from("v")))),
            ("report", codec::encode("", &report)),
            ("history damage", codec::encode("", &Some(revision))),
            ("history space", codec::encode("", &space)),
        ];
        let written = written.map(|(name, bytes)| (name.to_owned(), bytes.unwrap()));
        golden::check(golden::REPLICA, "", &written);
    }
}
