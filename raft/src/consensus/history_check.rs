//! Detects that this node's committed entries differ from the leader's.
//!
//! Raft assumes that no majority forgets. If volume snapshots are restored on two of three nodes, they
//! commit other entries at the indexes that the third has applied, often even in the same terms.
//! openraft 0.10.2 takes every ID up to the commit index for a match (`has_log_id`), or panics.
//!
//! - **IDs.** A leader's request never reaches Raft if one of its log IDs cannot be in the same log as
//!   this node's last committed entry.
//! - **Contents.** Each process that becomes this node's leader compares a sample of the log, from
//!   before its first request, with its own. Commands carry a timestamp, so their hashes differ even
//!   if their IDs do not. Reads wait for the result, entries only briefly, and heartbeats not at all.
//!
//! A deposed leader lacks committed entries too. A difference therefore
//! [quarantines](hearthdb_storage::quarantine) this node only if Raft would follow the leader, or a
//! quorum confirms it.
//!
//! **Known limitation.** Purged entries cannot be compared. A snapshot then replaces this node's
//! state, or the next hash check finds the difference.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_storage::log::LogStore;
use hearthdb_storage::quarantine::Divergence;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;

use crate::consensus::state_machine::{Raft, StateHandle, latest_membership};
use crate::transport::handshake::message::{Channel, ProcessV1};
use crate::transport::peers::Peers;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{LogSampleV1, RequestV1, ResponseV1};

/// Maximum time for which a request waits for the comparison, on a fast network. Replication must
/// work even if this node cannot reach the leader.
const WAIT_MAX: Duration = Duration::from_millis(400);
/// Timeout for one request to the leader, on a fast network.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a failed comparison is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The check that is described in the module documentation.
pub(crate) struct HistoryCheck {
    raft: Raft,
    log: LogStore,
    state: StateHandle,
    peers: Arc<Peers>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The last process whose log agreed with this node's.
    verified: Option<ProcessV1>,
    /// The last committed entry and the last index, from before another process was accepted.
    unverified: Option<(LogIdV1, u64)>,
}

/// Returns whether no log can contain both entries, because its terms never decrease.
fn are_contradictory(a: LogIdV1, b: LogIdV1) -> bool {
    a.index <= b.index && a.term > b.term || b.index <= a.index && b.term > a.term
}

impl HistoryCheck {
    pub(crate) fn new(raft: Raft, log: LogStore, state: StateHandle, peers: Arc<Peers>) -> Self {
        Self { raft, log, state, peers, progress: Mutex::default() }
    }

    /// Fails if this node's history is known to differ.
    pub(crate) fn check_not_diverged(&self) -> io::Result<()> {
        match self.state.quarantine().cause() {
            Some(cause @ Divergence::History { .. }) => Err(io::Error::other(cause.to_string())),
            _ => Ok(()),
        }
    }

    /// Checks a request of the leader with `vote`, whose log has the entries `ids`.
    pub(crate) async fn check_request(
        &self,
        vote: VoteV1,
        mut ids: impl Iterator<Item = LogIdV1>,
    ) -> io::Result<()> {
        self.check_not_diverged()?;
        let leader = vote.node_id;
        let is_verified = self.unverified_position(leader).is_none();
        if vote.partial_cmp(&self.log.current_vote().get()).is_none_or(|order| order.is_lt()) {
            // Raft's response deposes the sender, whose majority may just have forgotten a term.
            return if is_verified { Ok(()) } else { self.verify_if_reachable(leader).await };
        }
        let committed = self.committed();
        let Some(committed) = committed.filter(|own| ids.any(|id| are_contradictory(id, *own)))
        else {
            return Ok(());
        };
        // The stored vote can trail the commit index. Raft rejects a deposed leader by itself.
        let current = self.raft.with_raft_state(|state| VoteV1::from(*state.vote_ref())).await;
        if vote >= current.map_err(io::Error::other)? {
            self.state.quarantine().enter(Divergence::History { index: committed.index });
        }
        self.check_not_diverged()
    }

    /// Like [`HistoryCheck::verify`], but succeeds if there is no result in time.
    pub(crate) async fn verify_if_reachable(&self, leader: u64) -> io::Result<()> {
        let attempts = async {
            while !self.verify(leader).await && self.check_not_diverged().is_ok() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        drop(tokio::time::timeout(self.peers.timeout(WAIT_MAX), attempts).await);
        self.check_not_diverged()
    }

    /// Returns whether the log of `leader` agrees with this node's. Each process is asked once.
    pub(crate) async fn verify(&self, leader: u64) -> bool {
        match self.unverified_position(leader) {
            // Boxed, because every read awaits this function.
            Some(position) => Box::pin(self.compare_with(leader, position)).await,
            None => true,
        }
    }

    /// Returns the part of the log that `leader` has yet to compare, which the first call fixes.
    fn unverified_position(&self, leader: u64) -> Option<(LogIdV1, u64)> {
        let (process, mut progress) = (self.peers.registry.process(leader), self.progress.lock());
        if progress.verified == process {
            progress.unverified = None;
        } else if progress.unverified.is_none() {
            let last_index = self.log.last_log_id().map_or(0, |id| id.index);
            progress.unverified = self.committed().map(|committed| (committed, last_index));
        }
        progress.unverified
    }

    async fn compare_with(&self, leader: u64, (committed, last_index): (LogIdV1, u64)) -> bool {
        let (process, log) = (self.peers.registry.process(leader), self.log.clone());
        let entries = blocking(move || [committed.index, last_index].map(|it| hash(&log, it)));
        let Ok(entries) = entries.await else { return false };
        let request = RequestV1::CompareLog(LogSampleV1 { committed, entries });
        match self.call(leader, &request).await {
            Ok(ResponseV1::CompareLog(None)) => {
                *self.progress.lock() = Progress { verified: process, unverified: None };
                return true;
            }
            Ok(ResponseV1::CompareLog(Some(_))) => {
                // Compare again, because the node may have caught up and been elected in between.
                if self.is_current(leader).await
                    && let Ok(ResponseV1::CompareLog(Some(index))) =
                        self.call(leader, &request).await
                    && self.peers.registry.process(leader) == process
                {
                    self.state.quarantine().enter(Divergence::History { index });
                }
            }
            response => tracing::debug!(?response, "failed to compare the log with the leader's"),
        }
        false
    }

    /// Returns an index at which this node's log contradicts `sample`, if this node is the leader.
    pub(crate) async fn find_difference(&self, sample: LogSampleV1) -> io::Result<Option<u64>> {
        let log = self.log.clone();
        let difference = blocking(move || {
            let lacks = |id: LogIdV1| {
                log.log_id(id.index) != Some(id)
                    && log.last_purged_log_id().is_none_or(|purged| {
                        purged.index < id.index || are_contradictory(purged.into(), id)
                    })
            };
            let term = log.current_vote().get().term;
            let differs = |(id, other): &(LogIdV1, u64)| match hash(&log, id.index) {
                Some((own_id, own)) if own_id == *id => own != *other,
                // A leader has every entry of its term, committed or not.
                _ => id.term == term && lacks(*id),
            };
            let entry = sample.entries.into_iter().flatten().find(differs).map(|(id, _)| id);
            entry.or(Some(sample.committed).filter(|id| lacks(*id))).map(|id| id.index)
        });
        difference.await.map_err(io::Error::other)
    }

    fn committed(&self) -> Option<LogIdV1> {
        self.raft.metrics().borrow_watched().local_committed.map(Into::into)
    }

    /// Returns whether `leader` must have every entry that this node has committed.
    async fn is_current(&self, leader: u64) -> bool {
        let vote = self.raft.with_raft_state(|state| VoteV1::from(*state.vote_ref())).await;
        let Ok(sender_vote) = vote else { return false };
        // A leader that differs from all of its followers cannot commit, and so has no read index.
        if let Ok(ResponseV1::Status(status)) = self.call(leader, &RequestV1::Status).await
            && status.state == "leader"
            && (VoteV1 { term: status.term, node_id: leader, committed: true }) >= sender_vote
        {
            return true;
        }
        let response = self.call(leader, &RequestV1::ReadIndex { sender_vote }).await;
        matches!(response, Ok(ResponseV1::ReadIndex(Ok(_))))
    }

    async fn call(&self, id: u64, request: &RequestV1<'_>) -> Result<ResponseV1, CallError> {
        let listed = latest_membership(&self.raft).get_node(&id).map(|it| it.peer.clone());
        let advertised = || Some(self.peers.registry.advertised_addresses(id)?.peer);
        let address = listed.or_else(advertised).unwrap_or_default();
        let timeout = self.peers.timeout(REQUEST_TIMEOUT);
        self.peers.link(Channel::Control, id, &address).call(request, timeout).await
    }
}

/// Calls [`LogStore::hash_commands`]. A damaged entry is left to the scrub, and is not compared.
fn hash(log: &LogStore, index: u64) -> Option<(LogIdV1, u64)> {
    let hashed = log.hash_commands(index);
    hashed.inspect_err(|error| tracing::warn!(%error, "cannot hash a log entry")).ok()?
}
