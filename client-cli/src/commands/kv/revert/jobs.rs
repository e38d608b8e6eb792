//! The jobs of a revert, and which of them to cancel or restore.
//!
//! A job moves from key to key while a revert is planned and written, so it is no edit of a step. Instead,
//! `job_history` follows each job by its ID, and `job_writes` changes it where it is then.
//!
//! # An example
//!
//! The reminder of order 7 is a job with a key. Revisions 11 and 12 are undone:
//!
//! | Revision | Rows | Jobs | The revert |
//! |---|---|---|---|
//! | 10 | creates order 7 | enqueues the reminder A | |
//! | 11 | postpones order 7 | replaces A with B | cancels B, and restores A |
//! | 12 | deletes a user | enqueues the purge C | names C, which has run |
//! | 13 | | C finishes, and enqueues D | cancels D |
//!
//! A job is *unwanted* if a transaction that is undone, even in part, has enqueued it, or if an unwanted job
//! has. These are cancelled before the first row is written. Jobs are restored after the last, when it is
//! known which transactions were kept after all. The jobs of those are then put back too.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;

use hearthdb_store::Id;
use hearthdb_store::queue::layout::{JobLocation, QueueKeys};
use serde::{Deserialize, Serialize};

use super::plan::{Exclusion, Plan, Record};
use crate::support::failure::Failure;

/// Recognizes a job in any state. A job with a key may take over the ID of the one that it replaces.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) queue: String,
    pub(super) id: Id,
    pub(super) payload_hash: u64,
}

/// A [`JobLocation`] that a plan can save.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Location(pub(super) JobLocation);

/// How a job has left its queue while it was waiting.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Removal {
    /// By a transaction without rows, such as that of an operator or of a revert.
    Deleted,
    /// By a transaction with rows. This is its revision, if the revert includes that.
    Cancelled(Option<u64>),
    /// By the job with this index.
    Replaced(usize),
}

/// The row of a job, from which it can be restored.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SavedRow {
    pub(super) location: Location,
    /// The byte range of its [`Record::JobRow`] in the plan file.
    pub(super) place: Range<u64>,
}

/// A job that a selected transaction has affected, or a later one with the same key.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) identity: Identity,
    pub(super) key: Option<String>,
    /// The start of its payload.
    pub(super) preview: String,
    /// The revision that has enqueued it, if the revert includes that.
    pub(super) cause: Option<u64>,
    /// The lower index of the job whose transaction has enqueued it.
    pub(super) parent: Option<usize>,
    /// `None` once it has left its queue.
    pub(super) location: Option<Location>,
    pub(super) has_started: bool,
    pub(super) removal: Option<Removal>,
    /// The removal that an earlier revert has taken back. An `--undo` of that revert brings it back.
    pub(super) reverted_removal: Option<Removal>,
    /// Present if this revert has cancelled the job, or may have to restore it.
    pub(super) row: Option<SavedRow>,
    /// The revision for whose sake this revert has cancelled it, or is about to.
    pub(super) cancelled_for: Option<u64>,
    /// The same for restoring it.
    pub(super) restored_for: Option<u64>,
}

/// The jobs of a plan, in the order in which they were enqueued or first seen.
#[derive(Default)]
pub(super) struct Jobs {
    pub(super) all: Vec<Job>,
    /// The revision up to which their moves are known.
    pub(super) revision: u64,
    indexes: HashMap<Identity, usize>,
    /// The queues and keys of those that have a key.
    keys: HashSet<(String, String)>,
    /// The indexes of those that have changed since the last [`Record::Jobs`].
    unrecorded: BTreeSet<usize>,
}

/// The planned action for a job, assuming that every write of the plan succeeds.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Verdict {
    /// It must not run, because this revision is undone.
    Unwanted(u64),
    /// It must return to its queue, because this revision is undone.
    Restore(u64),
    /// It must return, because this revert has cancelled it for a transaction that is kept after all.
    PutBack,
    Leave,
}

impl TryFrom<String> for Location {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        JobLocation::parse(&text).map(Self).ok_or("expected the location of a job")
    }
}

impl From<Location> for String {
    fn from(location: Location) -> Self {
        location.0.to_string()
    }
}

impl Job {
    /// Returns a job of which nothing else is known.
    pub(super) fn new(identity: Identity, key: Option<String>, preview: String) -> Self {
        Self {
            identity,
            key,
            preview,
            cause: None,
            parent: None,
            location: None,
            has_started: false,
            removal: None,
            reverted_removal: None,
            row: None,
            cancelled_for: None,
            restored_for: None,
        }
    }

    pub(super) fn queue(&self) -> QueueKeys<'_> {
        QueueKeys(&self.identity.queue)
    }
}

impl Jobs {
    pub(super) fn find(&self, identity: &Identity) -> Option<usize> {
        self.indexes.get(identity).copied()
    }

    pub(super) fn has_key(&self, queue: &str, key: &str) -> bool {
        self.keys.contains(&(queue.to_owned(), key.to_owned()))
    }

    /// Adds a job, and returns its index.
    pub(super) fn push(&mut self, job: Job) -> usize {
        let index = self.all.len();
        self.set(index, job);
        self.unrecorded.insert(index);
        index
    }

    pub(super) fn edit(&mut self, index: usize) -> &mut Job {
        self.unrecorded.insert(index);
        &mut self.all[index]
    }

    /// Replaces the job at `index`, or adds it if that is the next one.
    pub(super) fn set(&mut self, index: usize, job: Job) {
        let index = index.min(self.all.len());
        if job.location.is_some() || self.find(&job.identity).is_none() {
            self.indexes.insert(job.identity.clone(), index);
        }
        self.keys.extend(job.key.clone().map(|key| (job.identity.queue.clone(), key)));
        match self.all.get_mut(index) {
            Some(old) => *old = job,
            None => self.all.push(job),
        }
    }

    /// Returns the verdict on each job. `kept` has the revisions whose transactions are kept whole.
    fn verdicts(&self, kept: &HashSet<u64>) -> Vec<Verdict> {
        let undone = |revision: u64| (!kept.contains(&revision)).then_some(revision);
        let mut causes = Vec::<Option<u64>>::new();
        for job in &self.all {
            let inherited = job.parent.and_then(|parent| *causes.get(parent)?);
            causes.push(job.cause.and_then(undone).or(inherited));
        }
        // The queues and keys of the later jobs that stand in the way of restoring an earlier one.
        let mut taken = HashSet::new();
        let mut verdicts = vec![Verdict::Leave; self.all.len()];
        for (index, job) in self.all.iter().enumerate().rev() {
            let key = job.key.as_ref().map(|key| (&job.identity.queue, key));
            let undone_removal = match job.removal {
                Some(Removal::Cancelled(revision)) => revision.and_then(undone),
                Some(Removal::Replaced(successor)) => causes.get(successor).copied().flatten(),
                Some(Removal::Deleted) | None => None,
            };
            let may_return = job.location.is_none()
                && job.row.is_some()
                && key.is_none_or(|key| !taken.contains(&key));
            verdicts[index] = match (causes[index], undone_removal) {
                (Some(revision), _) => Verdict::Unwanted(revision),
                (None, Some(revision)) if may_return => Verdict::Restore(revision),
                (None, None) if may_return && job.cancelled_for.is_some() => Verdict::PutBack,
                (None, _) => Verdict::Leave,
            };
            let takes_key = match job.removal {
                Some(Removal::Deleted) => verdicts[index] == Verdict::PutBack,
                Some(_) => undone_removal.is_none() || causes[index].is_none(),
                None => causes[index].is_none(),
            };
            taken.extend(key.filter(|_| takes_key));
        }
        verdicts
    }
}

impl Plan {
    /// Returns the revisions whose transactions are kept whole.
    pub(super) fn kept_revisions(&self) -> HashSet<u64> {
        let kept = self.steps.iter().filter(|step| {
            let mut exclusions = step.edits.iter().map(|edit| self.edits[*edit].exclusion);
            exclusions.clone().all(|exclusion| exclusion.is_some())
                && exclusions.any(|exclusion| exclusion != Some(Exclusion::Session))
        });
        kept.map(|step| step.revision).collect()
    }

    /// Returns the verdict on each of its jobs.
    pub(super) fn job_verdicts(&self) -> Vec<Verdict> {
        self.jobs.verdicts(&self.kept_revisions())
    }

    /// Returns the number of jobs that are still to be cancelled or restored.
    pub(super) fn pending_jobs(&self) -> usize {
        let is_pending = |(job, verdict): &(&Job, Verdict)| match verdict {
            Verdict::Unwanted(_) => job.location.is_some(),
            Verdict::Restore(_) | Verdict::PutBack => true,
            Verdict::Leave => false,
        };
        self.jobs.all.iter().zip(self.job_verdicts()).filter(is_pending).count()
    }

    /// Adds the jobs that have changed to the file, in one line.
    pub(super) fn record_jobs(&mut self) -> Result<(), Failure> {
        let indexes = std::mem::take(&mut self.jobs.unrecorded);
        if indexes.is_empty() {
            return Ok(());
        }
        let jobs = indexes.into_iter().map(|index| (index, self.jobs.all[index].clone())).collect();
        self.record(Record::Jobs { revision: self.jobs.revision, jobs })
    }

    /// Saves the JSON of a job's row.
    pub(super) fn save_job_row(
        &mut self,
        index: usize,
        location: Location,
        json: String,
    ) -> Result<(), Failure> {
        let place = self.file.append(&Record::JobRow(json))?;
        self.jobs.edit(index).row = Some(SavedRow { location, place });
        Ok(())
    }

    /// Reads the JSON of a row from the file, which must have been flushed.
    pub(super) fn job_row(&self, row: &SavedRow) -> Result<String, Failure> {
        match self.file.read(&row.place)? {
            Record::JobRow(json) => Ok(json),
            _ => Err(Failure::file("read", &self.file.path, "it has been edited")),
        }
    }

    /// Adds the jobs that `done` has cancelled or restored, with the opposite purpose. A job whose key
    /// another one has by now is refused when it is written.
    pub(super) fn add_inverse_jobs(&mut self, done: &Self) -> Result<(), Failure> {
        self.jobs.revision = done.jobs.revision;
        let copy = |job: &Job| Job::new(job.identity.clone(), job.key.clone(), job.preview.clone());
        for job in done.jobs.all.iter().filter(|job| job.location.is_none()) {
            let Some((revision, row)) = job.cancelled_for.zip(job.row.as_ref()) else { continue };
            let removal = Some(Removal::Cancelled(Some(revision)));
            let index = self.jobs.push(Job { removal, ..copy(job) });
            self.save_job_row(index, row.location, done.job_row(row)?)?;
        }
        for job in done.jobs.all.iter().filter(|job| job.restored_for.is_some()) {
            self.jobs.push(Job {
                cause: job.restored_for,
                location: job.location,
                has_started: job.has_started,
                removal: job.removal.map(|_| Removal::Deleted),
                ..copy(job)
            });
        }
        self.record_jobs()
    }
}
