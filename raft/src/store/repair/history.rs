//! Restores a damaged history from another member.
//!
//! A change refers to earlier changes by addresses that are local to a node, so it cannot be patched
//! like a value. The node instead fetches a whole checkpoint, as it does for damage at
//! [startup](crate::store::startup::checkpoint_repair), and verifies every change and value in it. It
//! serves, votes and applies entries meanwhile, and deletes nothing until it
//! [swaps in](crate::consensus::state_machine::checkpoint_swap) the copy.
//!
//! If the copy does not fit in memory, the node discards its state instead, and the leader sends a snapshot.
//! That deletes before it verifies, so it requires that no other member knows of damage.
//!
//! **Known limitation.** One member must be intact. If all are damaged, each keeps what it has and
//! reads the rest from the others, until a compaction has passed the damage of one.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hearthdb_io::codec;
use hearthdb_io::storage_error::{corruption, with_message};
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::Command;
use hearthdb_state::command::op::Op;
use hearthdb_state::mvcc::changes::verify_changes;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::memory;
use hearthdb_state::types::member::Member;
use hearthdb_state::value_log::segment::OpenFile;
use hearthdb_storage::checkpoint::incoming::ReceivedSnapshot;
use hearthdb_storage::log::LogStore;
use prometheus::IntCounter;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::state_machine::StateHandle;
use crate::consensus::state_machine::checkpoint_swap::SwapError;
use crate::store::leader_router::{LeaderRouter, REPORT_TIMEOUT};
use crate::store::maintenance::history::GarbageCollector;
use crate::store::replicas;
use crate::store::snapshot_stream::{receive_checkpoint, request_checkpoint};
use crate::transport::handshake::message::Channel;

/// The topic whose response is a member's [`damaged_revision`]. Since peer protocol version 15.
pub(in crate::store) const TOPIC: &str = "raft/history-damage";
/// Interval between checks for damage, and between requests for a checkpoint.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Bounds of the pause after a failed attempt, which doubles. An attempt may transfer all data.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(2);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Time for a member to write a checkpoint, and for this node to apply the entries in it.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the revision up to which a retained change is known to be unreadable on this node.
pub(in crate::store) fn damaged_revision(state: &StateHandle) -> Option<u64> {
    state.with_state(|state| state.history.damaged_revision())
}

/// Returns the response to [`TOPIC`].
pub(in crate::store) fn encode_damage(state: &StateHandle) -> Result<Bytes, String> {
    let encoded = codec::encode("history damage", &damaged_revision(state));
    encoded.map(Bytes::from).map_err(|error| error.to_string())
}

/// Returns another member's [`damaged_revision`], if it has one, responds in time and its release
/// reports it.
pub(in crate::store) async fn fetch_damage(
    router: &LeaderRouter,
    id: u64,
    member: &Member,
) -> Option<u64> {
    query_damage(router, id, member).await.flatten()
}

/// Like [`fetch_damage`], but returns `Some(None)` only if the member says that it knows of none.
async fn query_damage(router: &LeaderRouter, id: u64, member: &Member) -> Option<Option<u64>> {
    let response = router.query(id, member, TOPIC, &[], REPORT_TIMEOUT).await.ok()?;
    codec::decode("history damage", &response).ok()
}

/// Replaces this node's checkpoint whenever its history is damaged.
pub(crate) struct HistoryRepairer {
    pub(crate) collector: Arc<GarbageCollector>,
    pub(crate) router: Arc<LeaderRouter>,
    pub(crate) log: LogStore,
    pub(crate) memory_bytes_max: u64,
    pub(crate) repairs: IntCounter,
}

impl HistoryRepairer {
    /// Runs until the manifest cannot be written, and then sends the reason, which stops the node.
    pub(crate) async fn run(self, failure: watch::Sender<Option<String>>) {
        let mut logged = None;
        // The snapshot may have damage that its sender has not found yet, which must not cause a loop.
        let mut may_discard = true;
        let mut retry_interval = RETRY_INTERVAL_MIN;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(revision) = damaged_revision(&self.collector.state) else {
                (logged, retry_interval) = (None, RETRY_INTERVAL_MIN);
                continue;
            };
            let (sources, unusable) = self.find_sources().await;
            let unusable = unusable.join(", ");
            let situation = Some((revision, unusable.clone()));
            if std::mem::replace(&mut logged, situation.clone()) != situation {
                let action = if sources.is_empty() { "waiting for" } else { "fetching it from" };
                tracing::error!(
                    revision,
                    unusable,
                    "the history up to this revision is damaged; {action} an intact member. See `hearth \
                     status`"
                );
            }
            if sources.is_empty() {
                continue;
            }
            let repaired = match self.check_memory() {
                Ok(()) => self.repair(sources).await,
                Err(_) if may_discard && unusable.is_empty() => {
                    self.replace_state().await.inspect(|()| may_discard = false)
                }
                Err(error) => Err(error.into()),
            };
            match repaired {
                Ok(()) => {
                    tracing::warn!(
                        "replaced the damaged history with another member's. Check the disk"
                    );
                    self.repairs.inc();
                }
                Err(SwapError::Abandoned(error)) => {
                    tracing::warn!(%error, ?retry_interval, "failed to fetch the history; will retry");
                    tokio::time::sleep(retry_interval).await;
                    retry_interval = RETRY_INTERVAL_MAX.min(2 * retry_interval);
                }
                Err(SwapError::Fatal(error)) => {
                    failure.send_replace(Some(format!("failed to replace the history: {error}")));
                    return;
                }
            }
        }
    }

    /// Returns the other members that know of no damage, with the leader last, and the reason for
    /// each of the rest.
    async fn find_sources(&self) -> (Vec<(u64, Member)>, Vec<String>) {
        let router = &self.router;
        let membership = self.collector.state.with_state(|state| Arc::clone(&state.membership));
        let others = membership.nodes().filter(|(id, _)| **id != router.peers.node_id);
        let checks = others.map(async |(id, member)| {
            let obstacle = match replicas::fetch_report(&router.peers, *id, member).await {
                None => Some("is unreachable"),
                Some(report) if report.lost_values > 0 => Some("has lost values"),
                // An older release cannot tell, so its checkpoint is tried and verified.
                Some(_) => fetch_damage(router, *id, member).await.map(|_| "is damaged too"),
            };
            (*id, member, obstacle)
        });
        let (mut sources, mut unusable) = (Vec::new(), Vec::new());
        for (id, member, obstacle) in join_all(checks).await {
            match obstacle {
                None => sources.push((id, member.clone())),
                Some(obstacle) => unusable.push(format!("{} {obstacle}", member.name)),
            }
        }
        let leader_id = router.leadership.borrow().leader_id();
        sources.sort_by_key(|(id, _)| Some(*id) == leader_id);
        (sources, unusable)
    }

    async fn repair(&self, sources: Vec<(u64, Member)>) -> Result<(), SwapError> {
        let GarbageCollector { state, checkpoints, watches, disk, .. } = &*self.collector;
        self.check_space()?;
        let _suspension = state.suspend_checkpoints();
        // The log grows while checkpoints are suspended.
        let disk_is_low = async {
            while !disk.is_low() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        let received = tokio::select! {
            received = self.fetch(sources) => received?,
            () = disk_is_low => return Err(io::Error::other("the disk has become low").into()),
        };
        let applied = state.view_at(received.view().applied_index());
        let applied = tokio::time::timeout(CHECKPOINT_TIMEOUT, applied).await;
        applied.map_err(|_| io::Error::other("this node is behind the member's checkpoint"))?;
        state
            .swap_checkpoint(
                received,
                self.log.clone(),
                Arc::clone(checkpoints),
                Arc::clone(watches),
            )
            .await?;
        // This tells openraft of the checkpoint. An error means that Raft has stopped.
        drop(self.router.raft.trigger().snapshot().await);
        Ok(())
    }

    /// Discards the state, and waits until the leader has replaced it.
    async fn replace_state(&self) -> Result<(), SwapError> {
        let state = &self.collector.state;
        // The log must keep every entry that the other members are not known to have applied.
        let suspension = state.suspend_checkpoints();
        let index = state.applied_index();
        tokio::time::sleep(CHECK_INTERVAL).await;
        replicas::check_redundant(state, &self.router.peers, index).await?;
        let membership = state.with_state(|state| Arc::clone(&state.membership));
        for (id, member) in membership.nodes().filter(|(id, _)| **id != self.router.peers.node_id) {
            if query_damage(&self.router, *id, member).await != Some(None) {
                let reason =
                    format!("{} has not confirmed that its history is intact", member.name);
                return Err(io::Error::other(reason).into());
            }
        }
        let collector = Arc::clone(&self.collector);
        let discard = move || collector.state.discard(&collector.checkpoints, &collector.watches);
        blocking(discard).await.map_err(io::Error::other)??;
        drop(suspension);
        tracing::warn!("discarded this node's state, because a second copy does not fit in memory");
        while state.is_discarded() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails unless a second copy of this node's state fits in memory.
    fn check_memory(&self) -> io::Result<()> {
        let copy_bytes = self.collector.state.with_state(|state| state.memory_bytes);
        let spare_bytes = memory::spare_bytes(self.memory_bytes_max, copy_bytes);
        if copy_bytes <= spare_bytes {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "a copy of the state needs {copy_bytes} bytes of memory, but storage.memory_bytes_max \
             leaves {spare_bytes}. Restart this node once every other member is intact, or add memory"
        )))
    }

    /// Fails unless a second copy of this node's data leaves `storage.disk_free_min` free.
    fn check_space(&self) -> io::Result<()> {
        let copy_bytes = self.collector.state.with_state(|state| {
            let files = state.history.log.files();
            state.index_bytes() + files.iter().map(|file| file.descriptor().bytes).sum::<u64>()
        });
        let disk = self.collector.disk.space();
        let needed_bytes = copy_bytes.saturating_add(disk.free_min);
        if disk.free_bytes >= needed_bytes {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "a copy needs {needed_bytes} bytes of free disk space, including storage.disk_free_min, but \
             only {} are free. Free up disk space",
            disk.free_bytes
        )))
    }

    /// Returns a verified checkpoint of one of `sources` that is newer than this node's.
    async fn fetch(&self, mut sources: Vec<(u64, Member)>) -> io::Result<ReceivedSnapshot> {
        let GarbageCollector { state, checkpoints, .. } = &*self.collector;
        let peers = &self.router.peers;
        let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
        loop {
            let frozen_index = state.lock_apply().await.frozen_index;
            let index_min = frozen_index.max(checkpoints.last_position().index()) + 1;
            if state.applied_index() < index_min {
                // An idle cluster needs one more entry, which a compaction that changes nothing provides.
                // After a failure, the next round tries again.
                let no_op = Command::encode(&Op::compact(0))?;
                drop(self.router.try_write(no_op, Instant::now() + CHECK_INTERVAL).await);
            }
            let (id, member) = sources.remove(0);
            let handshake = peers.handshake(Channel::Snapshot, id);
            let fetch = async {
                let connected = peers.registry.connect(&member.peer, &handshake).await;
                let mut connection = connected.map_err(io::Error::other)?;
                // The member refuses until it has written a checkpoint, which this request starts.
                let vote = match request_checkpoint(&mut connection, index_min).await {
                    Err(_) if Instant::now() < deadline => return Ok(None),
                    requested => requested?,
                };
                let verify = |received: ReceivedSnapshot| {
                    verify_values(received.view())?;
                    verify_history(received.view())?;
                    Ok(Some(received))
                };
                receive_checkpoint(&mut connection, vote, checkpoints, verify).await
            };
            match fetch.await {
                Ok(Some(received)) => return Ok(received),
                Ok(None) => sources.push((id, member)),
                Err(error) if sources.is_empty() => {
                    return Err(with_message(&error, format!("{}: {error}", member.name)));
                }
                Err(error) => tracing::warn!(member.name, %error, "failed to fetch a checkpoint"),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Reads every current value of `state`. A file's hash does not reveal values that were already lost
/// when it was written.
pub(in crate::store) fn verify_values(state: &State) -> io::Result<()> {
    if state.is_discarded {
        return Err(io::Error::other("it is waiting for a snapshot"));
    }
    let mut records = state.keys.iter().map(|record| state.pin_record(record));
    let read = records.try_for_each(|record| record.read_uncached().map(drop));
    read.map_err(|error| io::Error::other(format!("its checkpoint lacks a value: {error}")))
}

/// Like [`verify_values`], for the retained changes and the values that they replaced.
pub(in crate::store) fn verify_history(state: &State) -> io::Result<()> {
    let history = &state.history;
    let verify = || {
        if history.has_lost_changes() {
            return Err(corruption("changes are lost"));
        }
        for segment in history.log.segments() {
            verify_changes(history, segment, || ())?;
        }
        let open_file = &mut OpenFile::default();
        for replaced in history.log.replaced_values(history.compacted_revision, u64::MAX) {
            let (_, value) = replaced?;
            let segment = history.log.segment_at(value.address);
            let segment = segment.ok_or_else(|| corruption("a value file is missing"))?;
            segment.read_value_uncached(value, open_file)?;
        }
        Ok(())
    };
    verify().map_err(|error| io::Error::other(format!("its history is damaged: {error}")))
}
