//! The jobs in the output of a revert.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::jobs::{Job, Verdict};
use super::plan::Plan;
use super::report::examples;
use crate::support::text::format_count;

/// A job's status in the plan or the result of a revert.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Status {
    Cancel,
    Cancelled,
    Restore,
    Restored,
    /// It has started, and is no longer in its queue.
    Finished,
}

impl Status {
    /// Returns its name in JSON, and its description.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Cancel => ("cancel", "to cancel"),
            Self::Cancelled => ("cancelled", "cancelled"),
            Self::Restore => ("restore", "to restore"),
            Self::Restored => ("restored", "restored"),
            Self::Finished => ("finished", "already run"),
        }
    }
}

/// A job, with the revision that is the reason for its status.
struct Entry<'a> {
    job: &'a Job,
    revision: u64,
}

impl Entry<'_> {
    /// Returns the state in which the revert finds or has left the job, unless it has finished.
    fn state(&self) -> Option<&'static str> {
        let saved = self.job.row.as_ref().map(|row| row.location);
        let saved = saved.filter(|_| self.job.removal.is_some());
        self.job.location.or(saved).map(|location| location.0.state.name())
    }

    fn line(&self) -> String {
        let Job { identity, preview, .. } = self.job;
        let state = self.state().map_or_default(|state| format!("{state}, "));
        format!(
            "  {} {} ({state}revision {}): {preview}",
            identity.queue, identity.id, self.revision
        )
    }
}

/// The jobs by their status, and by whether they are unwanted but have started.
pub(super) struct JobReport<'a>(BTreeMap<(Status, bool), Vec<Entry<'a>>>);

impl<'a> JobReport<'a> {
    pub(super) fn new(plan: &'a Plan) -> Self {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (job, verdict) in plan.jobs.all.iter().zip(plan.job_verdicts()) {
            let (status, revision) = match (verdict, job.restored_for) {
                (Verdict::Unwanted(it), _) if job.location.is_some() => (Status::Cancel, it),
                (Verdict::Unwanted(it), _) if job.cancelled_for.is_some() => {
                    (Status::Cancelled, it)
                }
                (Verdict::Unwanted(it), _) if job.has_started => (Status::Finished, it),
                (Verdict::Restore(it), _) => (Status::Restore, it),
                (Verdict::Leave, Some(it)) => (Status::Restored, it),
                _ => continue,
            };
            let is_late = job.has_started && matches!(verdict, Verdict::Unwanted(_));
            groups.entry((status, is_late)).or_default().push(Entry { job, revision });
        }
        Self(groups)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of unwanted jobs that have run or are running.
    pub(super) fn started(&self) -> u64 {
        let late = self.0.iter().filter(|((_, is_late), _)| *is_late);
        late.map(|(_, entries)| entries.len() as u64).sum()
    }

    pub(super) fn to_json(&self) -> Value {
        let jobs = self.0.iter().flat_map(|(&(status, is_late), entries)| {
            entries.iter().map(move |entry| {
                json!({
                    "queue": entry.job.identity.queue,
                    "id": entry.job.identity.id,
                    "status": status.describe().0,
                    "has_started": is_late,
                    "revision": entry.revision,
                })
            })
        });
        jobs.collect()
    }

    /// Returns headings, each followed by up to `jobs_max` jobs, or by `started_max` that have started.
    pub(super) fn lines(&self, jobs_max: usize, started_max: usize) -> Vec<String> {
        let mut lines = Vec::new();
        for (&(status, is_late), entries) in &self.0 {
            let count = format_count(entries.len() as u64, "job");
            let remark =
                if is_late && status != Status::Finished { ", but already started" } else { "" };
            lines.push(format!("{count} {}{remark}", status.describe().1));
            let entries_max = if is_late { started_max } else { jobs_max };
            lines.extend(examples(entries, entries_max, "  ", |entry| vec![entry.line()]));
        }
        lines
    }
}
