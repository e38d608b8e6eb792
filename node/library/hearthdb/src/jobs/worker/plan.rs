//! Chooses the jobs to claim, from their keys alone.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Once;
use std::time::Duration;

use hearthdb_server::status::jobs::{is_paused, state_range};
use hearthdb_state::command::key::Key;
use hearthdb_state::state::contents::State;
use hearthdb_store::Id;
use hearthdb_store::queue::layout::{JobLocation, JobState, QueueKeys};

use crate::jobs::worker::batch::{Action, BATCH_ROWS_MAX, Step};
use crate::jobs::{POLL_INTERVAL, leader_clock};

/// Maximum time to wait, because the cluster clock may be corrected meanwhile.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);

/// The jobs of one queue in a view.
pub(super) struct Planner<'a> {
    pub(super) view: &'a State,
    pub(super) keys: QueueKeys<'a>,
    /// The cluster clock.
    pub(super) now_ms: u64,
    /// The leader's wall clock, if it is needed and known.
    pub(super) wall_ms: Option<u64>,
    /// If the queue has the turn, the highest number of interruptions among the jobs that run in it.
    pub(super) interruptions_running: Option<u64>,
}

/// Jobs exclude each other if this is equal: the hash of their key, or else their ID.
type Exclusion = Result<u32, Id>;

fn exclusion(id: Id) -> Exclusion {
    id.job_key_hash().ok_or(id)
}

impl Planner<'_> {
    /// Returns the claims for `free_slots` and, if there are none, the time until there may be one.
    pub(super) fn claims(&self, claimed: HashSet<Id>, free_slots: usize) -> (Vec<Step>, Duration) {
        if is_paused(self.view, self.keys) {
            return (Vec::new(), POLL_INTERVAL);
        }
        let mut taken = HashSet::from_iter(claimed.into_iter().map(exclusion));
        let claims_max = free_slots.min(BATCH_ROWS_MAX);
        let mut jobs = self.interrupted_jobs(&taken, claims_max);
        let (due, wait) = self.due_jobs(&taken, claims_max);
        jobs.extend(due);
        let jobs = jobs.into_iter().filter(|job| taken.insert(exclusion(job.id))).take(claims_max);
        let steps = jobs.map(|job| (job, Action::Start)).collect();
        // The watch does not show the beginning of a turn.
        let awaits_turn = self.jobs(JobState::Interrupted).next().is_some();
        (steps, if awaits_turn { wait.min(POLL_INTERVAL) } else { wait })
    }

    /// Returns the interrupted jobs that may start: those with one interruption together, and then each
    /// of the others alone, so that one bad job does not fail the rest.
    fn interrupted_jobs(&self, taken: &HashSet<Exclusion>, limit: usize) -> Vec<JobLocation> {
        let Some(running @ (0 | 1)) = self.interruptions_running else { return Vec::new() };
        let jobs =
            self.jobs(JobState::Interrupted).filter(|job| !taken.contains(&exclusion(job.id)));
        let (together, mut alone): (Vec<_>, Vec<_>) =
            jobs.take(limit).partition(|job| job.interruptions() == 1);
        alone.truncate(1);
        if together.is_empty() && running == 0 { alone } else { together }
    }

    /// Returns up to `limit` due jobs of each state, most overdue first, and the time until the next.
    fn due_jobs(&self, taken: &HashSet<Exclusion>, limit: usize) -> (Vec<JobLocation>, Duration) {
        let mut due = Vec::new();
        let mut wait = WAIT_MAX;
        for (state, now_ms, wait_max) in [
            (JobState::Waiting, Some(self.now_ms), WAIT_MAX),
            (JobState::Retrying, Some(self.now_ms), WAIT_MAX),
            (JobState::Scheduled, self.wall_ms, leader_clock::SLEEP_MAX),
        ] {
            for job in
                self.jobs(state).filter(|job| !taken.contains(&exclusion(job.id))).take(limit)
            {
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
        self.view.range(&state_range(self.keys, state)).filter_map(|record| {
            let key = Key::from(record.key());
            let job = self.keys.parse(&key);
            if job.is_none() {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    let key = key.escape_ascii();
                    tracing::warn!(%key, "this key in a queue is not that of a job. Delete it");
                });
            }
            job
        })
    }
}
