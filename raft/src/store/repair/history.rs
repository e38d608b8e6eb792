//! Fetches another member's checkpoint if this node's state is beyond patching: its history is damaged,
//! or it cannot apply an entry because no member has the deciding value any more.
//!
//! A change refers to earlier changes by addresses that are local to a node, so it cannot be patched
//! like a value. The node instead fetches a whole checkpoint, as it does for damage at
//! [startup](crate::store::startup::checkpoint_repair), and verifies it on disk. It serves, votes and
//! applies entries meanwhile, and gives up nothing before the
//! [replacement](crate::consensus::state_machine::replacement).
//!
//! **Known limitation.** One member must be intact. If all are damaged, each keeps what it has and
//! reads the rest from the others, until a compaction has passed the damage of one.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_io::storage_error::with_message;
use hearthdb_state::command::Command;
use hearthdb_state::command::op::Op;
use hearthdb_state::types::member::Member;
use hearthdb_storage::checkpoint::incoming::StagedCheckpoint;
use hearthdb_storage::disk::space::DiskMonitor;
use prometheus::IntCounter;
use tokio::time::Instant;

use crate::consensus::state_machine::replacement::Replacer;
use crate::consensus::state_machine::{StateHandle, no_state};
use crate::store::leader_router::{LeaderRouter, REPORT_TIMEOUT};
use crate::store::leadership_transfer::LeadershipTransfer;
use crate::store::replicas;
use crate::store::snapshot_stream::{receive_checkpoint, request_checkpoint};
use crate::transport::handshake::message::Channel;
use crate::transport::rpc::topic::{Encoding, Topic};

/// A member's [`damaged_revision`].
pub(in crate::store) const TOPIC: Topic<(), Option<u64>> =
    Topic::report("raft/history-damage", Encoding::RECORD);
/// Interval between checks for damage, and between requests for a checkpoint.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Bounds of the pause after a failed attempt, which doubles. An attempt may transfer all data.
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(2);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Time for a member to write a checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the revision up to which a retained change is known to be unreadable on this node.
pub(in crate::store) fn damaged_revision(state: &StateHandle) -> Option<u64> {
    state.with_state(|state| state.history.damaged_revision())?
}

/// Returns another member's [`damaged_revision`], if it has one and responds in time.
pub(in crate::store) async fn fetch_damage(
    router: &LeaderRouter,
    id: u64,
    member: &Member,
) -> Option<u64> {
    router.query(id, member, &TOPIC, &(), REPORT_TIMEOUT).await.ok()?
}

/// The reason why this node needs another member's checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The changes up to this revision are unreadable.
    DamagedHistory { revision: u64 },
    /// The entry at this log index cannot be applied.
    Blocked { index: u64 },
    /// A replacement has failed, and so has the return to the node's own files.
    NoState,
}

/// Replaces this node's checkpoint whenever there is a [`Need`].
pub(crate) struct StateRepairer {
    pub(crate) replacer: Arc<Replacer>,
    pub(crate) router: Arc<LeaderRouter>,
    pub(crate) transfer: LeadershipTransfer,
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) repairs: IntCounter,
}

impl StateRepairer {
    /// Runs until it is aborted.
    pub(crate) async fn run(self) {
        let mut logged = None;
        let mut retry_interval = RETRY_INTERVAL_MIN;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.replacer.wait_until_idle().await;
            let Some(need) = self.need() else {
                (logged, retry_interval) = (None, RETRY_INTERVAL_MIN);
                continue;
            };
            let (sources, unusable) = self.find_sources(need).await;
            let unusable = unusable.join(", ");
            let situation = Some((need, unusable.clone()));
            if std::mem::replace(&mut logged, situation.clone()) != situation
                && let Need::DamagedHistory { revision } = need
            {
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
            let subject =
                if matches!(need, Need::DamagedHistory { .. }) { "history" } else { "state" };
            if let Err(error) = self.repair(need, sources).await {
                tracing::warn!(%error, ?retry_interval, "failed to fetch the {subject}; will retry");
                // Another need must not wait for this one's turn.
                drop(tokio::time::timeout(retry_interval, self.wait_for_other_need(need)).await);
                retry_interval = RETRY_INTERVAL_MAX.min(2 * retry_interval);
            } else {
                tracing::warn!(
                    "replaced the damaged {subject} with another member's. Check the disk"
                );
                self.repairs.inc();
            }
        }
    }

    fn need(&self) -> Option<Need> {
        let Replacer { live, checkpoints, .. } = &*self.replacer;
        if !live.has_state() {
            // The leader sends a snapshot to a node that has discarded its checkpoint.
            return (!checkpoints.last_position().is_discarded).then_some(Need::NoState);
        }
        let blocked = live.blocked_index().map(|index| Need::Blocked { index });
        blocked.or_else(|| Some(Need::DamagedHistory { revision: damaged_revision(live)? }))
    }

    /// Waits until the node can apply entries if it could not with `need`, or the reverse.
    async fn wait_for_other_need(&self, need: Need) {
        let can_apply = |need| matches!(need, None | Some(Need::DamagedHistory { .. }));
        while can_apply(self.need()) == can_apply(Some(need)) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the other members that can meet `need`, with the leader last, and the reason for each of
    /// the rest.
    async fn find_sources(&self, need: Need) -> (Vec<(u64, Member)>, Vec<String>) {
        let router = &self.router;
        let membership = self.replacer.live.membership();
        let others = membership.nodes().filter(|(id, _)| **id != router.peers.node_id);
        let checks = others.map(async |(id, member)| {
            let obstacle = match replicas::fetch_report(&router.peers, *id, member).await {
                None => Some("is unreachable"),
                // Any state is better than one that cannot advance.
                Some(_) if !matches!(need, Need::DamagedHistory { .. }) => None,
                Some(report) if report.lost_values > 0 => Some("has lost values"),
                // A member may not know of its damage, so its checkpoint is verified.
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

    async fn repair(&self, need: Need, sources: Vec<(u64, Member)>) -> io::Result<()> {
        self.check_space()?;
        let _suspension = self.replacer.live.suspend_checkpoints();
        // The log grows while checkpoints are suspended.
        let disk_is_low = async {
            while !self.disk.is_low() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        let staged = tokio::select! {
            biased;
            staged = self.fetch(need, sources) => staged?,
            () = disk_is_low => return Err(io::Error::other("the disk has become low")),
            () = self.wait_for_other_need(need) => return Err(io::Error::other("the state has changed")),
        };
        if matches!(need, Need::DamagedHistory { .. }) {
            // The node serves for as long as it can.
            self.replacer.wait_until_applied(staged.index()).await?;
        }
        if self.replacer.must_unload() && self.transfer.is_leader() {
            self.transfer.transfer_and_wait(&self.router).await;
        }
        let replacer = Arc::clone(&self.replacer);
        self.replacer.replace(staged, move |received| replacer.swap(received)).await?;
        // This tells openraft of the checkpoint. An error means that Raft has stopped.
        drop(self.router.raft.trigger().snapshot().await);
        Ok(())
    }

    /// Fails unless a second copy of this node's data leaves `storage.disk_free_min` free.
    fn check_space(&self) -> io::Result<()> {
        let copy_bytes = self.replacer.live.with_state(|state| {
            let files = state.history.log.files();
            state.index_bytes() + files.iter().map(|file| file.descriptor().bytes).sum::<u64>()
        });
        let disk = self.disk.space();
        let needed_bytes = copy_bytes.unwrap_or(0).saturating_add(disk.free_min);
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
    async fn fetch(
        &self,
        need: Need,
        mut sources: Vec<(u64, Member)>,
    ) -> io::Result<StagedCheckpoint> {
        let Replacer { live, checkpoints, .. } = &*self.replacer;
        let peers = &self.router.peers;
        let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
        let needed_index = match need {
            Need::DamagedHistory { .. } => 0,
            Need::Blocked { index } => index,
            // Any entry that was skipped may be one that this node cannot apply.
            Need::NoState => live.applied_index(),
        };
        loop {
            let index_min = self.replacer.index_min().max(needed_index);
            if live.applied_index().max(needed_index) < index_min {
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
                let replacer = Arc::clone(&self.replacer);
                let verify = move |staged| {
                    match need {
                        Need::DamagedHistory { .. } => {
                            replacer.checkpoints.verify_staged(&staged)?
                        }
                        _ => replacer.check_no_value_is_lost(&staged)?,
                    }
                    Ok(Some(staged))
                };
                receive_checkpoint(&mut connection, vote, checkpoints, verify).await
            };
            match fetch.await {
                Ok(Some(staged)) => return Ok(staged),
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

/// Reads every current value of this node. A file's hash does not reveal values that were already lost
/// when it was written.
pub(in crate::store) fn verify_values(live: &StateHandle) -> io::Result<()> {
    let state = live.view().ok_or_else(no_state)?;
    let mut records = state.keys.iter().map(|record| state.pin_record(record));
    let read = records.try_for_each(|record| record.read_uncached().map(drop));
    read.map_err(|error| io::Error::other(format!("its checkpoint lacks a value: {error}")))
}
