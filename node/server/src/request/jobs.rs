//! The status and the metrics of an application's singletons and queues.
//!
//! Both come from the keys and locks of the local state, so any node reports any job, and no value
//! is read.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::{Instant, UNIX_EPOCH};

use hearthdb_api::cluster::{ClusterClock, QueueStatus, SingletonStatus};
use hearthdb_monitoring::log_throttle::LogThrottle;
use hearthdb_monitoring::metrics::{counter_vec, gauge_vec};
use hearthdb_raft::{KeyRange, QUEUE_PREFIX, RaftStore, State};
use hearthdb_store::queue::layout::{JobState, QueueKeys};
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec, Registry};

/// Maximum number of steps of a search for undeclared jobs. Clients can write keys and take locks
/// under the same prefixes.
const SEARCH_STEPS_MAX: usize = 64;

/// The jobs that this node has declared, and the metrics of all jobs.
pub struct Jobs {
    /// Limits the warnings about jobs that cannot start, by lock.
    pub log_throttle: LogThrottle,
    /// Held by a job that is suspected of crashing nodes, while it starts.
    pub trial: tokio::sync::Mutex<()>,
    /// The first session that this process opened for a job. It orders the starts of the nodes.
    pub first_session: OnceLock<u64>,
    /// The start of this process.
    pub started: Instant,
    locks: OnceLock<Vec<String>>,
    /// The locks of the jobs that wait for a voter that they may have crashed.
    suspects: Mutex<BTreeSet<String>>,
    set_aside: IntGaugeVec,
    failures: IntCounterVec,
    active: IntGaugeVec,
    paused: IntGaugeVec,
    waiting: IntGaugeVec,
    scheduled: IntGaugeVec,
    running: IntGaugeVec,
    retrying: IntGaugeVec,
    failed: IntGaugeVec,
    overdue: IntGaugeVec,
}

impl Jobs {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let by_queue = |name, help| gauge_vec(registry, name, help, "queue");
        Ok(Self {
            log_throttle: LogThrottle::default(),
            trial: tokio::sync::Mutex::default(),
            first_session: OnceLock::new(),
            started: Instant::now(),
            locks: OnceLock::new(),
            suspects: Mutex::default(),
            set_aside: gauge_vec(
                registry,
                "hearth_job_set_aside",
                "1 if the singleton or the queue's worker does not run, because it has repeatedly \
                 crashed or blocked a node.",
                "lock",
            )?,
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
            paused: by_queue("hearth_queue_paused", "1 if the queue is paused, and 0 otherwise.")?,
            scheduled: by_queue(
                "hearth_queue_scheduled_jobs",
                "Number of jobs that were enqueued for a time, and have not started.",
            )?,
            retrying: by_queue(
                "hearth_queue_retrying_jobs",
                "Number of jobs that wait for another attempt.",
            )?,
            waiting: by_queue(
                "hearth_queue_waiting_jobs",
                "Number of jobs that are due or delayed.",
            )?,
            running: by_queue(
                "hearth_queue_running_jobs",
                "Number of jobs that a worker has claimed.",
            )?,
            failed: by_queue("hearth_queue_failed_jobs", "Number of jobs without attempts left.")?,
            overdue: by_queue(
                "hearth_queue_overdue_seconds",
                "Time since the oldest job that is not running became due, or 0.",
            )?,
        })
    }

    /// Sets the locks of this node's singletons and workers. Only the first call has an effect.
    pub fn declare(&self, locks: Vec<String>) {
        for lock in self.locks.get_or_init(|| locks) {
            // A rate would miss the first failure of a series that did not start at zero.
            self.failures.with_label_values(&[lock]);
        }
    }

    /// Counts an error or a panic of the job with this lock.
    pub fn count_failure(&self, lock: &str) {
        self.failures.with_label_values(&[lock]).inc();
    }

    /// Records whether the job with this lock waits for a voter that it may have crashed.
    pub fn record_suspect(&self, lock: &str, is_suspect: bool) {
        if is_suspect {
            self.suspects.lock().insert(lock.to_owned());
        } else {
            self.suspects.lock().remove(lock);
        }
    }

    /// Returns whether there is such a job. No queue may then start one.
    pub fn has_suspect(&self) -> bool {
        !self.suspects.lock().is_empty()
    }

    /// Records whether the job with this lock is set aside, and returns the previous answer.
    pub fn record_set_aside(&self, lock: &str, is_set_aside: bool) -> bool {
        let gauge = self.set_aside.with_label_values(&[lock]);
        let was_set_aside = gauge.get() == 1;
        gauge.set(is_set_aside.into());
        was_set_aside
    }

    /// Returns the locks of this node's singletons and workers.
    pub fn declared_locks(&self) -> impl Iterator<Item = &str> {
        self.locks.get().into_iter().flatten().map(String::as_str)
    }

    /// Returns the singletons that this node declares or another one runs.
    pub fn singletons(&self, store: &RaftStore) -> Vec<SingletonStatus> {
        let view = store.unchecked_view();
        let prefix = view.application().map(|name| format!("{name}/"));
        let held = prefix.iter().flat_map(|prefix| held_locks(&view, prefix));
        let locks = self.declared_locks().chain(held).filter(|it| !it.starts_with(QUEUE_PREFIX));
        let status = |lock: &str| SingletonStatus { name: lock.into(), node: holder(&view, lock) };
        BTreeSet::from_iter(locks).into_iter().map(status).collect()
    }

    /// Returns the queues that have a worker or jobs.
    pub fn queues(&self, store: &RaftStore) -> Vec<QueueStatus> {
        let view = store.unchecked_view();
        let locks = self.declared_locks().chain(held_locks(&view, QUEUE_PREFIX));
        let mut names = BTreeSet::from_iter(locks.filter_map(|it| it.strip_prefix(QUEUE_PREFIX)));
        let mut rest = KeyRange::prefix(QUEUE_PREFIX);
        for _ in 0..SEARCH_STEPS_MAX {
            let Some((key, _)) = view.range(&rest).next() else { break };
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
        let singletons = self.singletons(store);
        let queues = self.queues(store);
        let Self { active, paused, waiting, scheduled, running, retrying, failed, overdue, .. } =
            self;
        for gauges in [active, paused, waiting, scheduled, running, retrying, failed, overdue] {
            gauges.reset();
        }
        let set = |gauges: &IntGaugeVec, label: &str, value: u64| {
            gauges.with_label_values(&[label]).set(value.cast_signed());
        };
        let is_own = |node: Option<String>| u64::from(node.as_deref() == Some(own_name));
        for SingletonStatus { name, node } in singletons {
            set(&self.active, &name, is_own(node));
        }
        for queue in queues {
            let name = &queue.name;
            set(active, &[QUEUE_PREFIX, name].concat(), is_own(queue.node));
            set(paused, name, queue.paused.into());
            set(waiting, name, queue.waiting);
            set(scheduled, name, queue.scheduled);
            set(running, name, queue.running);
            set(retrying, name, queue.retrying);
            set(failed, name, queue.failed);
            set(overdue, name, queue.overdue_ms / 1000);
        }
    }
}

/// Reads the cluster clock, from which a client computes the due time of a job.
pub fn cluster_clock(store: &RaftStore) -> ClusterClock {
    ClusterClock { clock_ms: store.now_ms(), level: store.unchecked_view().feature_level() }
}

/// Returns this machine's wall clock, in milliseconds since the Unix epoch.
pub fn wall_clock_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

fn held_locks<'a>(view: &'a State, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    view.lock_names(prefix, None).take(SEARCH_STEPS_MAX).filter(|it| view.job_holding(it).is_some())
}

/// Returns the name of the node that runs the job with this lock.
pub fn holder(view: &State, lock: &str) -> Option<String> {
    view.job_holding(lock).map(|entry| String::from_utf8_lossy(entry.request.value).into_owned())
}

fn queue_status(view: &State, name: &str, now_ms: u64, wall_ms: u64) -> QueueStatus {
    let keys = QueueKeys(name);
    let count = |state| view.count_client_keys(&KeyRange::prefix(keys.state_prefix(state)));
    let overdue_ms = |state, now_ms: u64| {
        let mut rows = view.scan_prefix(keys.state_prefix(state)).take(SEARCH_STEPS_MAX);
        let oldest = rows.find_map(|(key, _)| keys.parse(key));
        oldest.map_or(0, |job| now_ms.saturating_sub(job.due_ms))
    };
    QueueStatus {
        name: name.to_owned(),
        node: holder(view, &[QUEUE_PREFIX, name].concat()),
        paused: keys.pauses().iter().any(|key| view.get(key).is_some()),
        waiting: count(JobState::Waiting),
        scheduled: count(JobState::Scheduled),
        running: count(JobState::Running),
        retrying: count(JobState::Retrying),
        failed: count(JobState::Failed),
        overdue_ms: overdue_ms(JobState::Waiting, now_ms)
            .max(overdue_ms(JobState::Retrying, now_ms))
            .max(overdue_ms(JobState::Scheduled, wall_ms)),
    }
}
