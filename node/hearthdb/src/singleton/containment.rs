//! Keeps a job that ends its process, or blocks its runtime, from doing so on one node after another.
//!
//! The holder of a job's lock names itself in the job's [`JobRecord`], and removes its name when the job
//! ends. A successor that finds a name asks the members what became of that process:
//!
//! - If it still runs, or fell silent as after a power loss or a partition, the job was not the cause.
//! - If its kernel closed its connections, or it was restarted without a shutdown, that is a *crash*.
//!   Nothing tells `kill -9` from the kernel's reaction to a job that uses too much memory.
//! - If its kernel accepts connections but the process does not react, it is *frozen*. A dying process
//!   looks like that until it has dumped its core and freed its memory, and so does a paused one. The job
//!   waits for a limited time until the process responds or exits.
//!
//! A blocked node records the crash itself, if the job is on one of the blocked threads. If not, the
//! job may still have spawned what blocks them, so it can leave only one blocked node without blame.
//!
//! After a crash, the job starts only when every voter is healthy again. While one is down, no queue
//! claims a job either, because their handlers may share the bug.
//!
//! A crash counts against all jobs of its node. To tell them apart, those that have had two start one
//! at a time, each with a *trial* period.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::bail;
use hearthdb_raft::{JOB_RECORD_PREFIX, KeyRange, PortState, QUEUE_PREFIX, RaftStore};
use hearthdb_server::request::application_health::{ApplicationState, Progress};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::queue::layout::{JobState, QueueKeys};
use hearthdb_store::{Code, Key, Store, Table};
use serde::{Deserialize, Serialize};
use tokio::sync::MutexGuard;
use tokio::time::sleep;

use crate::watchdog::{MemberHealth, query_members};

/// By the name of the lock.
const RECORDS: Table<JobRecord> = Table::new(JOB_RECORD_PREFIX);
/// Maximum time to wait for a voter that is down. It is twice the longest back-off of Kubernetes.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum time to wait for a frozen process. A slow disk takes a core dump of about 15 GiB in that time.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a job must run before its crashes are forgotten.
const RECOVERY_TIME: Duration = Duration::from_secs(600);
const TRIAL_TIME: Duration = Duration::from_secs(30);
const CRASHES_BEFORE_TRIAL: usize = 2;
/// A job is set aside after this many crashes in a trial, or in all.
const FAILED_TRIALS_MAX: usize = 2;
const CRASHES_MAX: usize = 8;
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The error of a job that must not start yet. The reason has been logged.
#[derive(Debug, thiserror::Error)]
#[error("the job is withheld")]
pub(super) struct Withheld;

/// The reason why the previous instance of a job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interruption {
    /// Its node gave it up, or was shut down.
    Shutdown,
    /// Its node fell silent, or lost its session.
    Loss,
    /// Its node crashed, or was blocked.
    Crash,
}

/// The recent history of a singleton or a queue. Only the holder of its lock writes it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct JobRecord {
    running: Option<JobInstance>,
    crashes: Vec<JobInstance>,
    /// The cluster clock at the latest crash, until the job starts again.
    crashed_at_ms: Option<u64>,
    /// The cluster clock when the process of `running` was first found frozen.
    frozen_at_ms: Option<u64>,
    /// Whether the job has moved off a node that something else seemed to block.
    has_left_blocked_node: bool,
    /// The [first session](crate::watchdog::HealthReport::first_session) of the latest holder.
    holder_first_session: Option<u64>,
}

/// One run of a job.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct JobInstance {
    node: String,
    incarnation: u64,
    /// The version of the application.
    version: String,
    is_on_trial: bool,
}

impl JobRecord {
    /// Another version may have the correction, so each has its own count.
    fn crashes_of<'a>(&'a self, version: &'a str) -> impl Iterator<Item = &'a JobInstance> {
        self.crashes.iter().filter(move |instance| instance.version == version)
    }

    fn is_set_aside(&self, version: &str) -> bool {
        self.crashes_of(version).filter(|it| it.is_on_trial).count() >= FAILED_TRIALS_MAX
            || self.crashes_of(version).count() >= CRASHES_MAX
    }

    fn record_crash(&mut self, now_ms: u64) {
        self.crashes.extend(self.running.take());
        self.crashed_at_ms = Some(now_ms);
        self.frozen_at_ms = None;
    }
}

/// Counts the tasks of a job that are on a thread right now. Clones share the count.
#[derive(Clone)]
pub(crate) struct PollTracker {
    polls: Arc<AtomicUsize>,
    progress: Progress,
}

impl PollTracker {
    pub(crate) async fn track<F: Future>(self, task: F) -> F::Output {
        /// Also ends a poll that panics.
        struct Poll<'a>(&'a AtomicUsize);
        impl Drop for Poll<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Relaxed);
            }
        }

        let mut task = pin!(task);
        poll_fn(|context| {
            self.progress.record();
            self.polls.fetch_add(1, Relaxed);
            let _poll = Poll(&self.polls);
            task.as_mut().poll(context)
        })
        .await
    }
}

/// Maintains the record of one job on this node.
pub(super) struct Containment<'a> {
    node: &'a NodeState,
    raft: &'a RaftStore,
    lock: &'a str,
    version: &'a str,
    key: Key<JobRecord>,
    /// The store of the job, while the record may name this node.
    fenced: Option<Store>,
    trial: Option<MutexGuard<'a, ()>>,
    pub(super) tracker: PollTracker,
}

impl<'a> Containment<'a> {
    pub(super) fn new(
        node: &'a NodeState,
        raft: &'a RaftStore,
        lock: &'a str,
        version: &'a str,
    ) -> Self {
        let progress = node.application_health.progress.clone();
        let tracker = PollTracker { polls: Arc::default(), progress };
        let key = RECORDS.key(lock);
        Self { node, raft, lock, version, key, fenced: None, trial: None, tracker }
    }

    /// Fails while the job must not start. Nobody holds its lock meanwhile, so the status and the alerts
    /// show that it does not run.
    pub(super) async fn check(&self, store: &Store) -> anyhow::Result<()> {
        let record = self.read(store).await?;
        self.refuse_if_set_aside(&record)?;
        self.refuse_while_frozen(&record).await?;
        self.refuse_until_healthy(&record).await
    }

    /// Returns the first session of the process that has run the job last.
    pub(super) async fn previous_holder(&self, store: &Store) -> anyhow::Result<Option<u64>> {
        Ok(self.read(store).await?.holder_first_session)
    }

    /// Records that the job runs here, unless it must not start.
    pub(super) async fn begin(&mut self, fenced: &Store) -> anyhow::Result<Interruption> {
        let mut record = self.read(fenced).await?;
        let Some(mut interruption) = self.find_interruption(&record).await else {
            if record.frozen_at_ms.is_none() {
                record.frozen_at_ms = Some(self.raft.now_ms());
                self.write(fenced, &record).await?;
            }
            bail!(Withheld);
        };
        if let Some(JobInstance { node, .. }) = &record.running
            && interruption == Interruption::Crash
        {
            tracing::warn!(job = self.lock, node, "a node crashed while it ran the job");
            record.record_crash(self.raft.now_ms());
            self.write(fenced, &record).await?;
        }
        self.refuse_if_set_aside(&record)?;
        if record.crashes_of(self.version).count() >= CRASHES_BEFORE_TRIAL {
            self.trial = Some(self.node.jobs.trial.lock().await);
        }
        self.refuse_until_healthy(&record).await?;
        if record.crashed_at_ms.take().is_some() {
            interruption = Interruption::Crash;
        }
        record.frozen_at_ms = None;
        record.holder_first_session = self.node.jobs.first_session.get().copied();
        record.running = Some(JobInstance {
            node: self.node.name.clone(),
            incarnation: self.raft.incarnation(),
            version: self.version.to_owned(),
            is_on_trial: self.trial.is_some(),
        });
        self.fenced = Some(fenced.clone());
        self.write(fenced, &record).await?;
        Ok(interruption)
    }

    /// Ends the trial of a running job, and later forgets its crashes.
    pub(super) async fn supervise(&mut self) -> Infallible {
        sleep(TRIAL_TIME).await;
        self.update_eventually(|record| {
            record.running.iter_mut().for_each(|instance| instance.is_on_trial = false);
        })
        .await;
        self.trial = None;
        sleep(RECOVERY_TIME - TRIAL_TIME).await;
        self.update_eventually(|record| {
            record.crashes.clear();
            record.has_left_blocked_node = false;
        })
        .await;
        std::future::pending().await
    }

    /// A failure, as on an overloaded node, is no reason to stop the job.
    async fn update_eventually(&self, change: fn(&mut JobRecord)) {
        while let Err(error) = self.update(change).await {
            tracing::warn!(job = self.lock, %error, "cannot update the record of the job; retrying");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Records that the job no longer runs here, and whether it blocks the runtime.
    pub(super) async fn end(&mut self) -> anyhow::Result<()> {
        let is_blocked = self.node.application_health.state() == ApplicationState::Blocked
            && !self.is_idle_queue();
        let is_on_thread = self.tracker.polls.load(Relaxed) > 0;
        let change = |record: &mut JobRecord| {
            if is_blocked && (is_on_thread || record.has_left_blocked_node) {
                tracing::error!(job = self.lock, "the job seems to block the application");
                record.record_crash(self.raft.now_ms());
            } else {
                record.has_left_blocked_node |= is_blocked;
                record.running = None;
            }
        };
        self.update(change).await?;
        self.fenced = None;
        self.trial = None;
        Ok(())
    }

    /// Returns why the latest instance has ended, or `None` while its process is frozen.
    async fn find_interruption(&self, record: &JobRecord) -> Option<Interruption> {
        let Some(previous) = record.running.as_ref().filter(|_| !self.is_idle_queue()) else {
            return Some(Interruption::Shutdown);
        };
        let (members, port) =
            tokio::join!(query_members(self.raft), self.raft.probe_member(&previous.node));
        let frozen_ms = record.frozen_at_ms.map(|at_ms| self.raft.now_ms().saturating_sub(at_ms));
        classify(previous, &members, port, frozen_ms.map(Duration::from_millis))
    }

    async fn refuse_while_frozen(&self, record: &JobRecord) -> anyhow::Result<()> {
        let (Some(previous), Some(_)) = (&record.running, record.frozen_at_ms) else {
            return Ok(());
        };
        if self.find_interruption(record).await.is_some() {
            return Ok(());
        }
        // Its own subject, or it would suppress the warning about a crash that follows.
        if self.node.jobs.log_throttle.should_log(format!("freeze of {}", self.lock)) {
            tracing::warn!(
                job = self.lock,
                "the process of {} is frozen, and the job may be crashing it. The job waits until that \
                 process responds or exits, for at most {FREEZE_TIMEOUT:?}. To start the job now, run \
                 hearth kv delete {}",
                previous.node,
                self.key.as_str()
            );
        }
        bail!(Withheld)
    }

    async fn refuse_until_healthy(&self, record: &JobRecord) -> anyhow::Result<()> {
        let Some(crashed_at_ms) = record.crashed_at_ms else {
            self.node.jobs.record_suspect(self.lock, false);
            return Ok(());
        };
        let waited = Duration::from_millis(self.raft.now_ms().saturating_sub(crashed_at_ms));
        let members = query_members(self.raft).await;
        let is_down = members.iter().any(|member| is_awaited_voter(member, waited));
        self.node.jobs.record_suspect(self.lock, is_down);
        let Some(member) = members.iter().find(|member| delays_start(member, waited)) else {
            return Ok(());
        };
        if self.node.jobs.log_throttle.should_log(self.lock) {
            tracing::warn!(
                job = self.lock,
                "the job may have crashed or blocked a node, so it waits until {} is healthy. While a \
                 voter is down, so do all queues. Restart that node or, to start the job now, run hearth kv delete {}",
                member.name,
                self.key.as_str()
            );
        }
        bail!(Withheld)
    }

    fn refuse_if_set_aside(&self, record: &JobRecord) -> anyhow::Result<()> {
        let is_set_aside = record.is_set_aside(self.version);
        let was_set_aside = self.node.jobs.record_set_aside(self.lock, is_set_aside);
        if is_set_aside && !was_set_aside {
            tracing::error!(
                job = self.lock,
                "the job is set aside, because a node crashed or was blocked {} times while it ran the \
                 job. Deploy another version or, to start it again, run hearth kv delete {}",
                record.crashes_of(self.version).count(),
                self.key.as_str()
            );
        }
        if is_set_aside {
            self.node.jobs.record_suspect(self.lock, false);
            bail!(Withheld);
        }
        Ok(())
    }

    /// Returns whether this is a queue of which no job was interrupted.
    fn is_idle_queue(&self) -> bool {
        self.lock.strip_prefix(QUEUE_PREFIX).is_some_and(|queue| {
            let claimed = KeyRange::prefix(QueueKeys(queue).state_prefix(JobState::Running));
            self.raft.unchecked_view().count_client_keys(&claimed) == 0
        })
    }

    async fn update(&self, change: impl FnOnce(&mut JobRecord)) -> anyhow::Result<()> {
        let Some(store) = &self.fenced else { return Ok(()) };
        let before = self.read(store).await?;
        let mut record = before.clone();
        change(&mut record);
        if record == before { Ok(()) } else { self.write(store, &record).await }
    }

    async fn read(&self, store: &Store) -> anyhow::Result<JobRecord> {
        match store.get(&self.key).await {
            Ok(entry) => Ok(entry.map(|entry| entry.value).unwrap_or_default()),
            Err(error) if error.code() == Code::UnexpectedValue => {
                tracing::warn!(%error, "replacing the record of a job");
                Ok(JobRecord::default())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn write(&self, store: &Store, record: &JobRecord) -> anyhow::Result<()> {
        match store.put(&self.key, record).await.map(drop) {
            // This happens below feature level 11. The job may be the one that deletes data.
            Err(error) if error.code() == Code::StorageFull => {
                tracing::warn!(job = self.lock, %error, "cannot update the record of the job");
                Ok(())
            }
            written => Ok(written?),
        }
    }
}

/// Returns what became of the process of `instance`, or `None` if the job must wait for that to show.
/// `frozen_for` is the time since the process was first found frozen.
fn classify(
    instance: &JobInstance,
    members: &[MemberHealth],
    port: PortState,
    frozen_for: Option<Duration>,
) -> Option<Interruption> {
    let Some(member) = members.iter().find(|member| member.name == instance.node) else {
        return Some(Interruption::Loss);
    };
    Some(match &member.report {
        // If it is blocked, it could not record whether the job was the cause.
        Some(report) if report.incarnation == instance.incarnation => {
            if report.is_blocked {
                Interruption::Crash
            } else {
                Interruption::Loss
            }
        }
        Some(report) if report.started_after_crash => Interruption::Crash,
        Some(_) => Interruption::Shutdown,
        None => {
            let reports = || members.iter().filter_map(|other| other.report.as_ref());
            let seen = || reports().filter_map(|report| report.peers.get(&member.id));
            let is_known = seen().next().is_some();
            // The listen queue of a frozen process fills up.
            let is_frozen =
                port == PortState::Frozen || port == PortState::Unreachable && frozen_for.is_some();
            if seen().any(|incarnation| *incarnation != Some(instance.incarnation)) {
                Interruption::Crash
            } else if is_frozen && frozen_for.is_none_or(|time| time < FREEZE_TIMEOUT) {
                return None;
            } else if port == PortState::Closed && (is_known || frozen_for.is_some()) {
                Interruption::Crash
            } else if is_known || reports().any(|report| report.started_after_crash) {
                Interruption::Loss
            } else {
                // The whole cluster was stopped, and this member is not back yet.
                Interruption::Shutdown
            }
        }
    })
}

/// A member that is down may never return, but a blocked one has an alert, and can be restarted.
fn delays_start(member: &MemberHealth, waited: Duration) -> bool {
    let is_blocked = member.report.as_ref().is_some_and(|report| report.is_blocked);
    is_blocked || is_awaited_voter(member, waited)
}

fn is_awaited_voter(member: &MemberHealth, waited: Duration) -> bool {
    member.is_voter && !member.is_ready && waited < RESTART_TIMEOUT
}

#[cfg(test)]
mod tests {
    use super::Interruption::{Crash, Loss, Shutdown};
    use super::*;
    use crate::watchdog::HealthReport;

    fn member(id: u64, report: Option<HealthReport>) -> MemberHealth {
        let is_ready = report.is_some();
        MemberHealth { id, name: format!("n{id}"), is_voter: true, is_ready, report }
    }

    #[test]
    fn only_the_end_of_a_process_is_a_crash() {
        let instance = JobInstance { node: "n1".to_owned(), incarnation: 7, ..<_>::default() };
        let process = |incarnation, started_after_crash| HealthReport {
            incarnation,
            started_after_crash,
            ..<_>::default()
        };
        let blocked = HealthReport { is_blocked: true, ..process(7, false) };
        let witness =
            |seen| HealthReport { peers: [(1, seen), (3, None)].into(), ..<_>::default() };
        for (case, report, witness, expected) in [
            ("it still runs", Some(process(7, true)), witness(None), Loss),
            ("it is blocked", Some(blocked), witness(None), Crash),
            ("it was shut down", Some(process(8, false)), witness(Some(8)), Shutdown),
            ("it was restarted", Some(process(8, true)), witness(Some(8)), Crash),
            ("it is silent", None, witness(Some(7)), Loss),
            ("its connections were closed", None, witness(None), Crash),
            ("its next process is starting", None, witness(Some(8)), Crash),
            ("all nodes were shut down", None, process(9, false), Shutdown),
            ("all nodes lost power", None, process(9, true), Loss),
        ] {
            let members = [member(1, report), member(2, Some(witness))];
            let found = classify(&instance, &members, PortState::Unreachable, None);
            assert_eq!(found, Some(expected), "{case}");
        }
    }

    #[test]
    fn a_job_waits_for_a_frozen_process_for_a_limited_time() {
        let instance = JobInstance { node: "n1".to_owned(), incarnation: 7, ..<_>::default() };
        let witness = HealthReport { peers: [(1, Some(7))].into(), ..<_>::default() };
        let members = [member(1, None), member(2, Some(witness))];
        let briefly = Some(FREEZE_TIMEOUT / 2);
        for (port, frozen_for, expected) in [
            (PortState::Frozen, None, None),
            (PortState::Frozen, briefly, None),
            (PortState::Unreachable, briefly, None),
            (PortState::Responsive, briefly, Some(Loss)),
            (PortState::Closed, None, Some(Crash)),
            (PortState::Frozen, Some(FREEZE_TIMEOUT), Some(Loss)),
        ] {
            let found = classify(&instance, &members, port, frozen_for);
            assert_eq!(found, expected, "{port:?} {frozen_for:?}");
        }
        // The other nodes have been restarted, and have never seen the process.
        let members = [member(1, None), member(2, Some(HealthReport::default()))];
        assert_eq!(classify(&instance, &members, PortState::Frozen, None), None);
        assert_eq!(classify(&instance, &members, PortState::Closed, briefly), Some(Crash));
    }

    #[test]
    fn a_job_waits_for_a_voter_for_a_limited_time_unless_it_is_blocked() {
        let blocked = member(1, Some(HealthReport { is_blocked: true, ..<_>::default() }));
        let learner = MemberHealth { is_voter: false, ..member(1, None) };
        assert!(delays_start(&member(1, None), RESTART_TIMEOUT / 2));
        assert!(!delays_start(&member(1, None), RESTART_TIMEOUT));
        assert!(delays_start(&blocked, RESTART_TIMEOUT));
        assert!(!delays_start(&learner, Duration::ZERO));
    }

    #[test]
    fn a_job_is_set_aside_for_one_version() {
        let crash =
            |is_on_trial| JobInstance { version: "1".into(), is_on_trial, ..<_>::default() };
        for (plain, trials, expected) in [(2, 1, false), (2, 2, true), (7, 0, false), (8, 0, true)]
        {
            let crashes = (0..plain + trials).map(|number| crash(number >= plain)).collect();
            let record = JobRecord { crashes, ..<_>::default() };
            assert_eq!([record.is_set_aside("1"), record.is_set_aside("2")], [expected, false]);
        }
    }
}
