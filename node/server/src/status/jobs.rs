//! The status and the metrics of an application's singletons, queues and schedules.
//!
//! They come from the local state, so any node reports any job. `hearthdb::jobs` runs the jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::UNIX_EPOCH;

use hearthdb_api::cluster::{ClusterClock, QueueStatus, ScheduleStatus, SingletonStatus};
use hearthdb_model::keys::QUEUE_PREFIX;
use hearthdb_monitoring::log_throttle::LogThrottle;
use hearthdb_monitoring::metrics::{counter_vec, gauge_vec};
use hearthdb_raft::RaftStore;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::contents::State;
use hearthdb_store::queue::layout::{JobState, QueueKeys, RELEASED_DUE_MS};
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec, Registry};

/// Held by the one queue that may run its interrupted jobs. Its value is the name of that queue.
pub const INTERRUPTED_LOCK: &str = "hearth/workers/interrupted";
/// Maximum number of steps of a search for undeclared jobs. Clients can write keys and take locks
/// under the same prefixes.
const SEARCH_STEPS_MAX: usize = 64;

/// The name and the help of a gauge, and its value for a status.
type Gauge<T, V> = (&'static str, &'static str, fn(&T) -> V);

const QUEUE_GAUGES: [Gauge<QueueStatus, u64>; 8] = [
    ("hearth_queue_paused", "1 if the queue is paused, or else 0.", |queue| queue.paused.into()),
    ("hearth_queue_waiting_jobs", "Number of due or delayed jobs.", |queue| queue.waiting),
    ("hearth_queue_scheduled_jobs", "Number of jobs for a time.", |queue| queue.scheduled),
    ("hearth_queue_running_jobs", "Number of claimed jobs.", |queue| queue.running),
    ("hearth_queue_interrupted_jobs", "Number of jobs whose node died.", |queue| queue.interrupted),
    ("hearth_queue_retrying_jobs", "Number of jobs in their backoff.", |queue| queue.retrying),
    ("hearth_queue_failed_jobs", "Number of jobs that failed for good.", |queue| queue.failed),
    ("hearth_queue_overdue_seconds", "Time since the oldest pending job became due.", |queue| {
        queue.overdue_ms / 1000
    }),
];

const SCHEDULE_GAUGES: [Gauge<ScheduleStatus, Option<u64>>; 3] = [
    (
        "hearth_schedule_last_slot_timestamp_seconds",
        "The latest slot that has had a job.",
        |schedule| Some(schedule.last_slot_ms? / 1000),
    ),
    ("hearth_schedule_next_slot_timestamp_seconds", "The next slot to get a job.", |schedule| {
        Some(schedule.next_slot_ms? / 1000)
    }),
    (
        "hearth_schedule_ahead_seconds",
        "Time for which the schedule skips its slots because a leader's clock was ahead, or 0.",
        |schedule| Some(schedule.ahead_ms / 1000),
    ),
];

/// The jobs of this node's release, whether or not it runs them.
pub struct DeclaredJobs {
    pub singleton_locks: Vec<String>,
    pub queue_locks: Vec<String>,
    /// The definitions by name.
    pub schedules: BTreeMap<String, String>,
}

/// The jobs that this node has declared, and the metrics of all jobs.
pub struct Jobs {
    /// Limits the warnings about jobs that cannot start, by lock.
    pub log_throttle: LogThrottle,
    /// The cluster clock when this process began to compete for jobs. It orders the starts of the nodes.
    pub started_ms: OnceLock<u64>,
    /// A task keeps them current, because they are in values, which a scrape cannot wait for.
    pub schedules: Mutex<Vec<ScheduleStatus>>,
    /// By queue and outcome.
    pub attempts: IntCounterVec,
    declared: OnceLock<DeclaredJobs>,
    failures: IntCounterVec,
    active: IntGaugeVec,
    queue_gauges: Vec<IntGaugeVec>,
    schedule_gauges: Vec<IntGaugeVec>,
}

impl Jobs {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let by_queue = QUEUE_GAUGES.map(|(name, help, _)| gauge_vec(registry, name, help, "queue"));
        let by_schedule =
            SCHEDULE_GAUGES.map(|(name, help, _)| gauge_vec(registry, name, help, "schedule"));
        let help = "Number of attempts of jobs that this node has recorded, by queue and outcome.";
        let attempts =
            counter_vec(registry, "hearth_queue_attempts_total", help, &["queue", "outcome"])?;
        Ok(Self {
            attempts,
            log_throttle: LogThrottle::default(),
            started_ms: OnceLock::new(),
            schedules: Mutex::default(),
            declared: OnceLock::new(),
            failures: counter_vec(
                registry,
                "hearth_job_failures_total",
                "Times that a singleton or a queue's worker ended with an error or a panic.",
                &["lock"],
            )?,
            active: gauge_vec(
                registry,
                "hearth_job_active",
                "1 if this node runs the singleton or the queue's worker, and 0 otherwise.",
                "lock",
            )?,
            queue_gauges: by_queue.into_iter().collect::<Result<_, _>>()?,
            schedule_gauges: by_schedule.into_iter().collect::<Result<_, _>>()?,
        })
    }

    /// Only the first call has an effect.
    pub fn declare(&self, jobs: DeclaredJobs) {
        self.declared.get_or_init(|| jobs);
        for lock in self.declared_locks() {
            // A rate would miss the first failure of a series that did not start at zero.
            self.failures.with_label_values(&[lock]);
        }
    }

    /// Returns `None` until the application's setup has succeeded.
    pub fn declared(&self) -> Option<&DeclaredJobs> {
        self.declared.get()
    }

    /// Returns the locks of this node's singletons and workers.
    pub fn declared_locks(&self) -> impl Iterator<Item = &str> {
        let declared = self.declared().into_iter();
        declared
            .flat_map(|own| own.singleton_locks.iter().chain(&own.queue_locks))
            .map(String::as_str)
    }

    /// Counts an error or a panic of the job with this lock.
    pub fn count_failure(&self, lock: &str) {
        self.failures.with_label_values(&[lock]).inc();
    }

    /// Returns the singletons that this node declares or another one runs.
    pub fn singletons(&self, store: &RaftStore) -> Vec<SingletonStatus> {
        let Ok(view) = store.unchecked_view() else { return Vec::new() };
        let prefix = view.application().map(|name| format!("{name}/"));
        let held = prefix.iter().flat_map(|prefix| held_locks(&view, prefix));
        let declared = self.declared().into_iter().flat_map(|own| &own.singleton_locks);
        let locks = BTreeSet::from_iter(declared.map(String::as_str).chain(held));
        let status = |lock: &str| SingletonStatus { name: lock.into(), node: holder(&view, lock) };
        locks.into_iter().map(status).collect()
    }

    /// Returns the queues that have a worker or jobs.
    pub fn queues(&self, store: &RaftStore) -> Vec<QueueStatus> {
        let Ok(view) = store.unchecked_view() else { return Vec::new() };
        let locks = self.declared_locks().chain(held_locks(&view, QUEUE_PREFIX));
        let mut names = BTreeSet::from_iter(locks.filter_map(|it| it.strip_prefix(QUEUE_PREFIX)));
        let mut rest = KeyRange::prefix(QUEUE_PREFIX);
        for _ in 0..SEARCH_STEPS_MAX {
            let Some(record) = view.range(&rest).next() else { break };
            let key = record.key();
            rest = rest.after(key);
            if let Some(keys) = QueueKeys::of(key) {
                names.insert(keys.0);
                rest.start = KeyRange::prefix(keys.prefix()).end.unwrap_or(rest.start);
            }
        }
        let wall_ms = wall_clock_ms() + store.clock_shift().as_ms();
        names.into_iter().map(|name| queue_status(&view, name, store.now_ms(), wall_ms)).collect()
    }

    pub(crate) fn update_gauges(&self, store: &RaftStore, own_name: &str) {
        let queues = self.queues(store);
        let singletons = self.singletons(store).into_iter().map(|job| (job.name, job.node));
        let workers =
            queues.iter().map(|queue| (QueueKeys(&queue.name).lock(), queue.node.clone()));
        self.active.reset();
        for (lock, node) in singletons.chain(workers) {
            self.active.with_label_values(&[lock]).set((node.as_deref() == Some(own_name)).into());
        }
        for (gauges, (.., value)) in self.queue_gauges.iter().zip(QUEUE_GAUGES) {
            replace_series(gauges, queues.iter().map(|queue| (&queue.name, Some(value(queue)))));
        }
        let schedules = self.schedules.lock();
        for (gauges, (.., value)) in self.schedule_gauges.iter().zip(SCHEDULE_GAUGES) {
            replace_series(
                gauges,
                schedules.iter().map(|schedule| (&schedule.name, value(schedule))),
            );
        }
    }
}

fn replace_series<'a>(
    gauges: &IntGaugeVec,
    series: impl Iterator<Item = (&'a String, Option<u64>)>,
) {
    gauges.reset();
    for (label, value) in series {
        if let Some(value) = value {
            gauges.with_label_values(&[label]).set(value.cast_signed());
        }
    }
}

/// Reads the cluster clock, from which a client computes the due time of a job.
pub fn cluster_clock(store: &RaftStore) -> ClusterClock {
    ClusterClock { clock_ms: store.now_ms(), level: store.feature_level() }
}

/// Returns this machine's wall clock, in milliseconds since the Unix epoch.
pub fn wall_clock_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

fn held_locks<'a>(view: &'a State, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    view.lock_names(prefix, None).take(SEARCH_STEPS_MAX).filter(|it| view.job_holding(it).is_some())
}

/// Returns the name of the node that runs the job with this lock.
fn holder(view: &State, lock: &str) -> Option<String> {
    view.job_holding(lock).map(|entry| String::from_utf8_lossy(entry.request.value).into_owned())
}

/// Returns the keys of the jobs in `state`.
pub fn state_range(keys: QueueKeys<'_>, state: JobState) -> KeyRange {
    let range = keys.state_range(state);
    KeyRange { start: range.start.into(), end: Some(range.end.into()) }
}

/// Returns whether an operator has paused this queue, or all queues.
pub fn is_paused(view: &State, keys: QueueKeys<'_>) -> bool {
    keys.pauses().iter().any(|key| view.get(key).is_some())
}

fn queue_status(view: &State, name: &str, now_ms: u64, wall_ms: u64) -> QueueStatus {
    let keys = QueueKeys(name);
    let count = |state| view.count_client_keys(&state_range(keys, state));
    let overdue_ms = |state, now_ms: u64| {
        let mut rows = view.range(&state_range(keys, state)).take(SEARCH_STEPS_MAX);
        let oldest =
            rows.find_map(|row| keys.parse(row.key()).filter(|job| job.due_ms != RELEASED_DUE_MS));
        oldest.map_or(0, |job| now_ms.saturating_sub(job.due_ms))
    };
    let node = holder(view, &keys.lock());
    let paused = is_paused(view, keys);
    let interrupted = count(JobState::Interrupted);
    let reason = match holder(view, INTERRUPTED_LOCK) {
        _ if paused => "the queue to be resumed".to_owned(),
        _ if node.is_none() => "a worker".to_owned(),
        Some(queue) if queue == name => "other jobs of this queue to end".to_owned(),
        Some(queue) => format!("the interrupted jobs of the queue {queue}"),
        None => "a spare voter, because a member is down or blocked".to_owned(),
    };
    QueueStatus {
        name: name.to_owned(),
        node,
        paused,
        waiting: count(JobState::Waiting),
        scheduled: count(JobState::Scheduled),
        running: count(JobState::Running),
        interrupted,
        interrupted_reason: (interrupted > 0).then_some(reason),
        retrying: count(JobState::Retrying),
        failed: count(JobState::Failed),
        overdue_ms: overdue_ms(JobState::Waiting, now_ms)
            .max(overdue_ms(JobState::Retrying, now_ms))
            .max(overdue_ms(JobState::Scheduled, wall_ms)),
    }
}
