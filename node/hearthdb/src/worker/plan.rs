//! Chooses the jobs to claim, from their keys alone.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Once;
use std::time::Duration;

use hearthdb_raft::{KeyRange, State};
use hearthdb_store::Id;
use hearthdb_store::queue::layout::{JobLocation, JobState, QueueKeys};

use crate::leader_clock;
use crate::worker::batch::{Action, BATCH_ROWS_MAX, Step};

/// Maximum time to wait, because the cluster clock may be corrected meanwhile.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// The interval at which to check what the watch of a queue does not cover.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The jobs of one queue in a view.
pub(super) struct Planner<'a> {
    pub(super) view: &'a State,
    pub(super) keys: QueueKeys<'a>,
    /// The cluster clock.
    pub(super) now_ms: u64,
    /// The leader's wall clock, if it is needed and known.
    pub(super) wall_ms: Option<u64>,
    /// Whether a worker that has handed over the queue may still run jobs.
    pub(super) has_predecessor: bool,
    pub(super) invalid_key_warning: &'a Once,
}

/// The jobs that are taken, and the hashes of their keys.
#[derive(Default)]
struct Taken {
    ids: HashSet<Id>,
    key_hashes: HashSet<u32>,
}

impl Taken {
    fn excludes(&self, id: Id) -> bool {
        self.ids.contains(&id)
            || id.job_key_hash().is_some_and(|hash| self.key_hashes.contains(&hash))
    }

    /// Returns whether the job may start beside the earlier ones.
    fn insert(&mut self, id: Id) -> bool {
        let is_free = !self.excludes(id);
        self.ids.insert(id);
        self.key_hashes.extend(id.job_key_hash());
        is_free
    }
}

impl Planner<'_> {
    /// Returns the claims for `free_slots` and, if there are none, the time until there may be one.
    /// `own` are the jobs whose attempts this worker has started and not recorded.
    pub(super) fn claims(
        &self,
        own: impl Iterator<Item = Id>,
        mut free_slots: usize,
    ) -> (Vec<Step>, Duration) {
        let mut taken = Taken::default();
        own.for_each(|id| _ = taken.insert(id));
        let mut steps = Vec::new();
        for job in self.jobs(JobState::Running) {
            if taken.ids.contains(&job.id) {
                continue;
            }
            let is_free = taken.insert(job.id);
            if self.has_predecessor {
                free_slots = free_slots.saturating_sub(1);
            } else if is_free {
                steps.push((job, Action::Resume));
            }
            if steps.len() == BATCH_ROWS_MAX {
                return (steps, Duration::ZERO);
            }
        }
        if self.keys.pauses().iter().any(|key| self.view.get(key).is_some()) {
            return (steps, POLL_INTERVAL);
        }
        let claims_max = free_slots.min(BATCH_ROWS_MAX);
        let (due, wait) = self.due_jobs(&taken, claims_max);
        let due = due.into_iter().filter(|job| taken.insert(job.id)).take(claims_max);
        steps.extend(due.map(|job| (job, Action::Start)));
        (steps, if self.has_predecessor { wait.min(POLL_INTERVAL) } else { wait })
    }

    /// Returns up to `limit` due jobs of each state, most overdue first, and the time until the next.
    fn due_jobs(&self, taken: &Taken, limit: usize) -> (Vec<JobLocation>, Duration) {
        let mut due = Vec::new();
        let mut wait = WAIT_MAX;
        for (state, now_ms, wait_max) in [
            (JobState::Waiting, Some(self.now_ms), WAIT_MAX),
            (JobState::Retrying, Some(self.now_ms), WAIT_MAX),
            (JobState::Scheduled, self.wall_ms, leader_clock::SLEEP_MAX),
        ] {
            for job in self.jobs(state).filter(|job| !taken.excludes(job.id)).take(limit) {
                let Some(now_ms) = now_ms else {
                    wait = wait.min(leader_clock::READING_TTL);
                    break;
                };
                if job.due_ms > now_ms {
                    wait = wait.min(wait_max).min(Duration::from_millis(job.due_ms - now_ms));
                    break;
                }
                due.push((now_ms - job.due_ms, job));
            }
        }
        due.sort_by_key(|(overdue_ms, _)| Reverse(*overdue_ms));
        (due.into_iter().map(|(_, job)| job).collect(), wait)
    }

    fn jobs(&self, state: JobState) -> impl Iterator<Item = JobLocation> {
        self.view.range(&KeyRange::prefix(self.keys.state_prefix(state))).filter_map(|(key, _)| {
            let job = self.keys.parse(key);
            if job.is_none() {
                self.invalid_key_warning.call_once(|| {
                    let key = key.escape_ascii();
                    tracing::warn!(%key, "this key in a queue is not that of a job. Delete it");
                });
            }
            job
        })
    }
}
