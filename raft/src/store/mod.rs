//! The store as the rest of the node sees it: open, write, read, status, close.
//!
//! A write goes to the leader exactly once: proposed here when this node leads, else forwarded over
//! the peer connection. What certainly was not proposed is sent again, to whoever leads by then,
//! until the caller's time is up; what may have been proposed is never sent again, unless it carries an
//! idempotency key.

pub(crate) mod at_rest;
pub(crate) mod errors;
mod expiry;
mod gauges;
pub(crate) mod handover;
#[cfg(test)]
pub(crate) mod inside;
mod leader;
mod leader_death;
mod opening;
pub(crate) mod options;
mod questions;
mod reads;
mod renewing;
mod same_cluster;
mod sessions;
pub(crate) mod shortened;
mod staleness;
mod stall;
pub(crate) mod status;
pub(crate) mod superseded;
mod tasks;
mod timekeeping;
mod verify;
pub(crate) mod verifying;
mod watching;
mod write_once;

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::checkpoint::Checkpoints;
use crate::codec::CodecError;
use crate::command::Command;
use crate::command::context::WriteContext;
use crate::command::level::LEVEL_LATEST;
use crate::command::op::Op;
use crate::command::reply::{Rejection, Reply};
use crate::consensus::member::Member;
use crate::consensus::outcome::{WriteRefusal, Written};
use crate::disk::data_dir::{DataDir, Identity};
use crate::log::LogStore;
use crate::membership::change::{ChangeRequest, Changed, level};
use crate::membership::initial::ranked;
use crate::membership::leading::Leading;
use crate::membership::refusal::ChangeRefusal;
use crate::peer::questions::Questions;
use crate::snapshot::backup::Backup;
use crate::state::contents::View;
use crate::state::machine::{Published, Raft};
use crate::state::watch::Watches;
use crate::store::errors::{CloseError, OpenError, ReadError, WriteError};
use crate::store::gauges::RaftGauges;
use crate::store::handover::HandOver;
use crate::store::leader::{Leadership, Routes};
use crate::store::options::StoreOptions;
use crate::store::reads::{PROOF_AGE_WANTED, Reads};
use crate::store::sessions::Renewals;
use crate::store::status::{ClusterStatus, MemberStatus, NodeStatus};
use crate::store::verifying::Verifier;
use crate::threads::blocking::blocking;

/// How long a store that closes waits until the writes of other nodes are answered.
const ANSWERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a command is sent again after an unknown outcome.
#[derive(PartialEq)]
enum Delivery {
    AtMostOnce,
    Idempotent,
}

/// The replicated store of one node.
pub struct Store {
    identity: Identity,
    options: StoreOptions,
    raft: Raft,
    published: Published,
    watches: Arc<Watches>,
    checkpoints: Arc<Checkpoints>,
    routes: Arc<Routes>,
    leading: Arc<Leading>,
    reads: Arc<Reads>,
    renewals: Renewals,
    questions: Arc<Questions>,
    /// Says that this node stops to whoever takes on writes of other nodes.
    stopping: watch::Sender<bool>,
    verifier: Arc<Verifier>,
    log: LogStore,
    gauges: RaftGauges,
    caught_up: watch::Receiver<bool>,
    failure: watch::Receiver<Option<String>>,
    tasks: Vec<JoinHandle<()>>,
    /// Last, so that the lock is given up after everything else is closed.
    _data_dir: Arc<DataDir>,
}

impl Drop for Store {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Store {
    /// Refuses what [`Store::open`] would refuse at once, and changes nothing. A directory that is in use is fine.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn check(options: &StoreOptions) -> Result<(), OpenError> {
        options::raft_config(options)?;
        if DataDir::look(&options.data_dir, &options.name)?.is_none() && options.join.is_empty() {
            ranked(&options.name, &options.initial_cluster)?;
        }
        Ok(())
    }

    /// Which node of which cluster this is.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The newest view of this node, at once: what it has applied, which may be behind the cluster. And
    /// the most that it is behind, as far as this node can prove; `None` while it cannot.
    ///
    /// When that is long ago a new proof is asked for in the background, for the calls to come.
    ///
    /// # Errors
    /// [`ReadError::Quarantined`].
    pub fn local_view(&self) -> Result<(View, Option<Duration>), ReadError> {
        self.check_trusted()?;
        let age_max = self.reads.freshness.age_max();
        if age_max.is_none_or(|age| age > PROOF_AGE_WANTED) {
            self.reads.prove_in_background();
        }
        Ok((self.published.view(), age_max))
    }

    /// What this node has applied, also when that is not to be trusted: for who may ask it, not for what is answered.
    pub fn own_view(&self) -> View {
        self.published.view()
    }

    /// Refuses to read what is known to be wrong.
    fn check_trusted(&self) -> Result<(), ReadError> {
        self.published.quarantine().get().map_or(Ok(()), |difference| Err(ReadError::Quarantined(difference)))
    }

    /// A view that is at most `age_max` behind: the local one when that is proven, else as
    /// [`Store::linearizable_view`].
    ///
    /// # Errors
    /// As [`Store::linearizable_view`].
    pub async fn view_within(&self, age_max: Duration) -> Result<View, ReadError> {
        self.check_trusted()?;
        match self.reads.freshness.age_max() {
            Some(age) if age <= age_max => Ok(self.published.view()),
            _ => self.linearizable_view().await,
        }
    }

    /// A view that includes every write acknowledged, by any node, before this call began.
    ///
    /// # Errors
    /// [`ReadError::NoLeader`] after the request timeout; [`ReadError::Removed`]; [`ReadError::Quarantined`].
    pub async fn linearizable_view(&self) -> Result<View, ReadError> {
        self.check_trusted()?;
        let tracer = self.options.tracer.as_ref();
        let _told_at_the_end = tracer.and_then(|tracer| tracer.current_part("read index"));
        let begun = Instant::now();
        let deadline = begun + self.options.request_timeout;
        let no_leader = || match self.leading.removed() {
            Some(reason) => ReadError::Removed(reason),
            None => ReadError::NoLeader { waited: begun.elapsed() },
        };
        loop {
            match tokio::time::timeout_at(deadline, self.reads.view()).await.map_err(|_| no_leader())? {
                Some(view) => return Ok(view),
                None if self.leading.removed().is_some() => return Err(no_leader()),
                None => {
                    let paused = tokio::time::timeout_at(deadline, self.routes.pause()).await;
                    paused.map_err(|_| no_leader())?;
                }
            }
        }
    }

    /// The first view of this node at log index `revision` or behind it, and not older than `view`.
    ///
    /// # Errors
    /// [`ReadError::Behind`] when this node has not applied that much after the request timeout.
    pub async fn view_from(&self, view: View, revision: u64) -> Result<View, ReadError> {
        if view.revision() >= revision {
            return Ok(view);
        }
        // A view keeps overwritten values in memory.
        drop(view);
        let reached = self.published.view_at(revision);
        tokio::time::timeout(self.options.request_timeout, reached)
            .await
            .map_err(|_| ReadError::Behind { wanted: revision, applied: self.revision() })
    }

    /// Writes through the leader, wherever it is.
    ///
    /// # Errors
    /// [`WriteError`]; all but [`WriteError::OutcomeUnknown`] mean that nothing was applied.
    pub async fn write(&self, op: &Op) -> Result<Written, WriteError> {
        self.write_with(&WriteContext::default(), op).await
    }

    /// Writes on behalf of a principal, or under fences.
    ///
    /// # Errors
    /// The errors of [`Store::write`].
    pub async fn write_with(&self, context: &WriteContext, op: &Op) -> Result<Written, WriteError> {
        self.submit(|| Command::encode_with(context, op), Delivery::AtMostOnce, self.options.request_timeout)
            .await
    }

    /// Returns the number of commands applied since the start that were not [`WriteContext::bulk`].
    pub fn ordinary_writes(&self) -> u64 {
        self.published.ordinary_writes()
    }

    /// Encodes the command for each attempt: the leader writes the time into it, which copies what somebody else has too.
    async fn submit(
        &self,
        encode: impl Fn() -> Result<Command, CodecError>,
        delivery: Delivery,
        timeout: Duration,
    ) -> Result<Written, WriteError> {
        let begun = Instant::now();
        let deadline = begun + timeout;
        // Why an attempt may have been applied, once there was one: no later refusal can undo that.
        let mut unknown = None;
        loop {
            let command = encode().map_err(|error| WriteError::Invalid(error.to_string()))?;
            let error = match self.routes.write_once(command, deadline).await {
                Ok(Written { reply: Reply::Rejected(rejection), .. }) => {
                    Some(WriteError::Rejected(rejection))
                }
                Ok(written) => return Ok(written),
                Err(WriteRefusal::NotLeader(_)) => None,
                Err(WriteRefusal::OutcomeUnknown(reason)) if delivery == Delivery::Idempotent => {
                    unknown = Some(reason);
                    None
                }
                Err(WriteRefusal::OutcomeUnknown(reason)) => Some(WriteError::OutcomeUnknown { reason }),
                Err(WriteRefusal::Invalid { field, reason }) => {
                    Some(WriteError::Invalid(format!("{field}: {reason}")))
                }
                Err(WriteRefusal::Overloaded) => Some(WriteError::Overloaded),
                Err(WriteRefusal::StorageFull { data_bytes_max }) => {
                    Some(WriteError::Rejected(Rejection::QuotaExceeded(data_bytes_max)))
                }
                Err(WriteRefusal::DiskLow { free_bytes, free_min }) => {
                    Some(WriteError::DiskLow { free_bytes, disk_free_min: free_min })
                }
                Err(WriteRefusal::AnswersFull { answers, ends_in_ms }) => {
                    let ends_in = Duration::from_millis(ends_in_ms);
                    Some(WriteError::AnswersFull { answers, ends_in })
                }
            };
            let out_of_time =
                error.is_none() && tokio::time::timeout_at(deadline, self.routes.pause()).await.is_err();
            match (error, unknown.take()) {
                (None, reason) if !out_of_time && self.leading.removed().is_none() => unknown = reason,
                (_, Some(reason)) => return Err(WriteError::OutcomeUnknown { reason }),
                (Some(error), None) => return Err(error),
                (None, None) => {
                    return Err(match self.leading.removed() {
                        Some(reason) => WriteError::Removed(reason),
                        None => WriteError::NoLeader { waited: begun.elapsed() },
                    });
                }
            }
        }
    }

    /// `view` as a backup, which is yet to be written.
    pub fn backup(&self, view: View) -> Backup {
        let clock_ms = self.clock_ms(&view);
        Backup::new(view, self.identity.cluster_id, &self.identity.name, clock_ms)
    }

    /// The time by which times to live end, as this node knows it: milliseconds since the Unix epoch.
    /// Not behind `view`.
    pub fn clock_ms(&self, view: &View) -> u64 {
        self.clock_ms_behind(view.clock_ms)
    }

    fn clock_ms_behind(&self, stamp_ms: u64) -> u64 {
        self.routes.local.clock.now_ms().map_or(stamp_ms, |now_ms| now_ms.max(stamp_ms))
    }

    /// Log index of the last entry that this node applied.
    pub fn revision(&self) -> u64 {
        self.published.applied_index()
    }

    /// Makes or plans a change of the members, through the leader. Takes up to the request timeout, and as long again
    /// when another node has to lead first.
    ///
    /// # Errors
    /// [`ChangeRefusal`]; all but [`ChangeRefusal::OutcomeUnknown`] mean that nothing was changed.
    pub async fn change(&self, request: &ChangeRequest) -> Result<Changed, ChangeRefusal> {
        let deadline = Instant::now() + 2 * self.options.request_timeout;
        loop {
            match self.routes.change_once(&self.leading, request, deadline).await {
                Err(ChangeRefusal::NotLeader(_))
                    if tokio::time::timeout_at(deadline, self.routes.pause()).await.is_ok() => {}
                made => return made,
            }
        }
    }

    /// How this node stands.
    pub fn status(&self) -> NodeStatus {
        let removed = self.leading.removed();
        let mut leadership = self.routes.leadership.borrow().clone();
        if removed.is_some() {
            leadership = Leadership::default();
        }
        let metrics = self.raft.metrics().borrow_watched().clone();
        let committed = metrics.cluster_committed.max(metrics.local_committed).map_or(0, |id| id.index);
        NodeStatus {
            term: metrics.current_term,
            leader: leadership.leader.map(|(id, member)| (id, member.name.clone())),
            is_leader: leadership.here,
            is_running: metrics.running_state.is_ok(),
            is_caught_up: *self.caught_up.borrow(),
            apply_lag: committed.saturating_sub(self.published.applied_index()),
            is_disk_low: self.routes.local.disk.is_low(),
            fsync_stall: self.routes.local.stall.lasting(),
            is_learner: metrics.state == ServerState::Learner && removed.is_none(),
            removed,
            quarantine: self.published.quarantine().get(),
        }
    }

    /// The cluster as this node sees it. Every member is asked at the same time; who does not answer within half a second
    /// is reported with the reason. All else is of the moment before: an answer that names the members of one moment, and
    /// says of another one that nothing is changing, would be wrong.
    pub async fn cluster(&self) -> ClusterStatus {
        let node = self.status();
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership().clone();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let reports = membership.nodes().map(|(id, member)| async {
            let report = if *id == self.identity.node_id {
                Ok(self.routes.local.status().into())
            } else {
                self.routes.report(*id, member).await
            };
            let last_contact = metrics
                .heartbeat
                .as_ref()
                .and_then(|heartbeats| heartbeats.get(id).cloned().flatten())
                .map(|instant| instant.into_inner().elapsed());
            // Behind the report, which may have been the first that was heard of it.
            let level_max = match *id == self.identity.node_id {
                true => Some(LEVEL_LATEST),
                false => self.routes.peers.processes.level_max(*id),
            };
            let voter = voters.contains(id);
            MemberStatus { id: *id, member: member.clone(), voter, level_max, report, last_contact }
        });
        ClusterStatus {
            node,
            level: level(membership.nodes().map(|(_, member)| member)),
            is_changing: membership.get_joint_config().len() > 1,
            members: futures_util::future::join_all(reports).await,
        }
    }

    /// The members alone; see [`Store::cluster`].
    pub async fn members(&self) -> Vec<MemberStatus> {
        self.cluster().await.members
    }

    /// Resolves when the local Raft cannot go on, with the reason. A node must stop then: its disk
    /// failed, or worse. Never resolves after [`Store::close`].
    pub async fn failed(&self) -> String {
        match self.failure.clone().wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            // The watching task saw an orderly end.
            Err(_) => std::future::pending().await,
        }
    }

    /// Free bytes on the disk of the data directory.
    pub fn disk_free_bytes(&self) -> u64 {
        self.routes.local.disk.free_bytes()
    }

    /// Brings the gauges up to date; called before they are read.
    pub fn refresh_metrics(&self) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let (applied_index, state_hash) = self.published.look(|state| (state.revision(), state.hash));
        self.gauges.observe(&metrics, applied_index, state_hash);
        self.gauges.history.observe(self.watches.depth());
        self.gauges.log.observe(self.log.disk_bytes());
        self.gauges.disk.observe(self.disk_free_bytes());
        self.routes.local.refresh_sessions();
    }

    /// The leader, when one is known.
    pub fn leader(&self) -> Option<Arc<Member>> {
        self.routes.leadership.borrow().leader.as_ref().map(|(_, member)| Arc::clone(member))
    }

    /// Stops: checkpoints the state, so that the next start is short, and closes everything, `timeout` in
    /// all. To be called after [`Store::hand_over`] and after the last request was answered.
    ///
    /// # Errors
    /// [`CloseError`] when the disk hangs, or is slower than that. The process should exit then, without
    /// dropping the store: dropping waits for the disk as well.
    pub async fn close(&self, timeout: Duration) -> Result<(), CloseError> {
        let deadline = Instant::now() + timeout;
        let late = |waiting_for| move |_| CloseError { waiting_for, timeout };
        // What other nodes passed on before they knew of the next leader: its clients would never hear what became of it.
        self.stopping.send_replace(true);
        let answered = self.stopping.closed();
        if tokio::time::timeout(ANSWERS_TIMEOUT.min(timeout / 2), answered).await.is_err() {
            tracing::warn!("writes that other nodes passed on are not answered; they are cut off");
        }
        // Peers are not answered any more, and see that at once. openraft calls it an error to be asked when it has ended.
        self.tasks.iter().for_each(JoinHandle::abort);
        // Also the one that is being written, for which Raft waits.
        self.checkpoints.hurry_always();
        let stopped = tokio::time::timeout_at(deadline, self.raft.shutdown()).await;
        if let Err(error) = stopped.map_err(late("Raft to stop"))? {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        let last = async {
            let frozen = self.published.freeze()?;
            self.checkpoints.write(frozen).await
        };
        let written = tokio::time::timeout_at(deadline, last).await;
        if let Err(error) = written.map_err(late("the last checkpoint"))? {
            tracing::warn!(%error, "the last checkpoint failed; the log holds what it lacks");
        }
        // Tasks of openraft outlive its shutdown by a moment; nothing may be written then.
        let checkpoints = Arc::clone(&self.checkpoints);
        let closing = blocking(move || checkpoints.close());
        let closed = tokio::time::timeout_at(deadline, closing).await;
        if let Err(error) = closed.map_err(late("the state at rest to close"))? {
            tracing::warn!(%error, "the state at rest was not closed");
        }
        Ok(())
    }

    /// If this node leads: asks the voter that is furthest to take over, and waits for it, bounded.
    pub async fn hand_over(&self) {
        let (peers, leadership) = (Arc::clone(&self.routes.peers), self.routes.leadership.clone());
        HandOver::new(self.raft.clone(), peers, leadership).and_wait(&self.routes).await;
    }
}
