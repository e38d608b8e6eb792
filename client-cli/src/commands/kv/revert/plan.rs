//! The plan of a revert: the transactions to undo, in order, and how far it has come.
//!
//! A [`Step`] undoes one transaction, with one [`Edit`] for each of its changes. The plan is the sum of
//! the [`Record`]s in its file. Only the keys, not the values, are held in memory.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use hearth_client::history::KeyVersion;
use hearth_client::list::ListOptions;
use hearthdb_model::keys::{
    DELETED_WEB_SESSION_PREFIX, QUEUE_PREFIX, SCHEDULE_PREFIX, WEB_SESSION_PREFIX,
};
use serde::{Deserialize, Serialize};

use super::file::{PlanFile, read_header};
use super::jobs::{Job, Jobs};
use crate::data::moment::first_keys;
use crate::support::failure::Failure;

/// The selected keys.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Scope {
    /// At least one prefix or key. None includes another.
    pub(super) names: Vec<String>,
    /// Whether they are keys.
    pub(super) is_exact: bool,
}

/// The arguments by which a repeated command recognizes its file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) cluster_id: String,
    pub(super) scope: Scope,
    pub(super) to: Option<String>,
    pub(super) until: Option<String>,
    pub(super) revisions: BTreeSet<u64>,
    pub(super) undo: Option<String>,
    pub(super) by_key: bool,
}

/// The first line of the file. That of an undo has the scope and the revisions of the first revert.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) request: Request,
    /// That of the request, except in an undo.
    pub(super) scope: Scope,
    /// The selected transactions follow this revision, up to `until`.
    pub(super) to: u64,
    pub(super) until: u64,
    /// The revision at which the plan was made.
    pub(super) revision: u64,
    /// The later revisions that the reverts before this undo have written.
    pub(super) own_revisions: BTreeSet<u64>,
    /// Whether the steps apply their transactions again.
    pub(super) is_redo: bool,
}

/// The values of an edit. `None` means that the key is absent.
#[derive(Serialize, Deserialize)]
pub(super) struct Values {
    pub(super) key: String,
    pub(super) current: Option<KeyVersion>,
    pub(super) target: Option<KeyVersion>,
    /// The time from which their TTLs count, in milliseconds since the Unix epoch.
    pub(super) read_at_ms: u64,
}

/// Returns one key to its state before a change.
pub(super) struct Edit {
    pub(super) key: Arc<str>,
    /// The index of the key in [`Plan::key_revisions`].
    pub(super) key_number: usize,
    /// The deadlines of the current and the target version: 0 if it is absent or attached to a
    /// session, which cannot be restored, and the maximum without a TTL.
    deadlines_ms: [u64; 2],
    /// An upper bound on its share of a request.
    pub(super) request_bytes: usize,
    /// Whether the key is absent before the edit, and so holds no value of an index.
    pub(super) is_insert: bool,
    pub(super) is_done: bool,
    pub(super) exclusion: Option<Exclusion>,
    place: Range<u64>,
}

/// The reason why an edit is not made.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Exclusion {
    /// A later write of the key is kept. It has this revision, if that is known.
    Overwritten(Option<u64>),
    /// Its transaction is kept whole, for another reason.
    Transaction,
    /// Each version is attached to a session. That does not keep the transaction.
    Session,
    /// A unique index refused the target.
    Duplicate,
    /// The target is too large, or has a field that cannot be indexed.
    Invalid,
    /// The key is not UTF-8, so HTTP cannot address it.
    Binary,
}

/// The edits that undo one transaction.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) revision: u64,
    /// Indexes into [`Plan::edits`], in the order in which to make them.
    pub(super) edits: Vec<usize>,
    /// Describes the transaction's changes outside of the scope, if it has any.
    pub(super) beyond: Option<String>,
    /// Whether an earlier revert has dealt with a part of the transaction.
    pub(super) is_partial: bool,
}

/// Whether a request makes edits, or takes them back.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Direction {
    Forward,
    Rollback,
}

/// A request.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Write {
    pub(super) edits: Vec<usize>,
    pub(super) direction: Direction,
    /// The time that decides which versions have expired, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
}

/// A line after the header.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Record {
    Edit(Values),
    /// A step, the reasons why some of its edits are not made, and the revisions that the keys of its
    /// edits have before the first step.
    Step {
        step: Step,
        exclusions: Vec<(usize, Exclusion)>,
        revisions: Vec<Option<u64>>,
    },
    /// The JSON of a job's row.
    JobRow(String),
    /// The jobs that are new or have changed up to this revision, with their indexes.
    Jobs {
        revision: u64,
        jobs: Vec<(usize, Job)>,
    },
    /// All edits and steps precede this.
    Complete,
    /// This write is about to be sent.
    Sending(Write),
    /// It was applied at this revision, or not at all.
    Sent(Option<u64>),
    /// A run has ended.
    Finished,
    /// Another revert is taking this one back.
    Undone,
}

pub(super) struct Plan {
    pub(super) header: Header,
    pub(super) file: PlanFile,
    pub(super) edits: Vec<Edit>,
    pub(super) steps: Vec<Step>,
    pub(super) jobs: Jobs,
    /// Numbers the keys, so that an edit finds its key without a search.
    pub(super) key_numbers: HashMap<Arc<str>, usize>,
    /// The revision that each key has unless another client has written it. `None` if it is absent.
    pub(super) key_revisions: Vec<Option<u64>>,
    /// The revisions after that of the header that this revert and those before it have written.
    pub(super) own_revisions: BTreeSet<u64>,
    /// The revision up to which the writes of other clients are accounted for.
    pub(super) checked_revision: u64,
    /// The write whose outcome is unknown.
    pub(super) last_write: Option<Write>,
    pub(super) is_finished: bool,
    pub(super) is_undone: bool,
}

/// Upper bound on the JSON of a put and its condition, without the key and the version.
const OPERATION_OVERHEAD_BYTES: usize = 132;

pub(super) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

/// Returns whether `key` belongs to a web session. Reverting it would undo a logout, or a login.
pub(super) fn is_web_session(key: &str) -> bool {
    key.starts_with(WEB_SESSION_PREFIX) || key.starts_with(DELETED_WEB_SESSION_PREFIX)
}

/// Returns why the keys with `prefix` cannot be reverted, if that is so.
pub(in crate::commands::kv) fn find_scope_problem(prefix: &str) -> Option<&'static str> {
    // An earlier cursor would repeat a slot of its schedule.
    if prefix.starts_with(QUEUE_PREFIX) || prefix.starts_with(SCHEDULE_PREFIX) {
        Some(
            "belongs to the queues. Revert the rows of a transaction, which undoes its jobs too, \
             or use `hearth queue`",
        )
    } else {
        is_web_session(prefix).then_some(
            "belongs to the web sessions, which are never reverted. Their users must log in again",
        )
    }
}

impl Header {
    /// Returns whether the transaction of `revision`, which follows `to`, is part of the mistake.
    pub(super) fn is_selected(&self, revision: u64) -> bool {
        let chosen = &self.request.revisions;
        revision <= self.until && (chosen.is_empty() || chosen.contains(&revision))
    }
}

impl Scope {
    /// Returns its ranges of keys, in order.
    pub(super) fn ranges(&self) -> Vec<ListOptions> {
        let range = |name: &String| match self.is_exact {
            true => only_key(name),
            false => ListOptions { prefix: name.clone(), ..ListOptions::default() },
        };
        self.names.iter().map(range).collect()
    }

    /// Returns a range within the scope that is cheap to read.
    pub(super) fn first_key(&self) -> ListOptions {
        let name = self.names.first().map_or_default(String::as_str);
        if self.is_exact { only_key(name) } else { first_keys(name) }
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.names
            .iter()
            .any(|name| name == key || !self.is_exact && key.starts_with(name.as_str()))
    }
}

pub(super) fn only_key(key: &str) -> ListOptions {
    let (start, end) = (Some(key.to_owned()), Some(format!("{key}\0")));
    ListOptions { start, end, ..ListOptions::default() }
}

impl Edit {
    /// Returns the deadline of the version that a write leaves, or 0 if it is absent.
    pub(super) fn deadline_ms(&self, direction: Direction) -> u64 {
        let [current_ms, target_ms] = self.deadlines_ms;
        if direction == Direction::Forward { target_ms } else { current_ms }
    }

    /// Returns whether the key exists before the edit.
    pub(super) fn has_current(&self, time_ms: u64) -> bool {
        self.deadline_ms(Direction::Rollback) > time_ms
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.is_done && self.exclusion.is_none()
    }
}

impl Plan {
    fn new(header: Header, file: PlanFile) -> Self {
        Self {
            own_revisions: header.own_revisions.clone(),
            checked_revision: header.revision,
            header,
            file,
            edits: Vec::new(),
            steps: Vec::new(),
            jobs: Jobs::default(),
            key_numbers: HashMap::new(),
            key_revisions: Vec::new(),
            last_write: None,
            is_finished: false,
            is_undone: false,
        }
    }

    pub(super) fn create(path: PathBuf, header: Header) -> Result<Self, Failure> {
        let mut file = PlanFile::create(path)?;
        file.append(&header)?;
        Ok(Self::new(header, file))
    }

    /// Opens a saved plan. Its revisions have a meaning only in the cluster that it was made for.
    pub(super) fn open(path: &Path, cluster_id: &str) -> Result<Self, Failure> {
        let failure = |reason: String| Failure::file("use", path, reason);
        let file = PlanFile::open(path).map_err(|error| failure(error.to_string()))?;
        let plan = Self::load(file).map_err(|error| {
            failure(format!("{error}. Pass an unchanged file of this release's `hearth kv revert`"))
        })?;
        match &plan.header.request.cluster_id {
            saved_id if saved_id == cluster_id => Ok(plan),
            saved_id => Err(failure(format!(
                "it is for cluster {saved_id}, not {cluster_id}. Check --endpoints"
            ))),
        }
    }

    fn load(file: PlanFile) -> io::Result<Self> {
        let mut plan = Self::new(read_header(&file.path)?, file);
        let (mut is_complete, mut file_bytes) = (false, 0);
        for line in plan.file.replay()? {
            let (record, place) = line?;
            let named = match &record {
                Record::Step { step, exclusions, .. } => {
                    step.edits.iter().chain(exclusions.iter().map(|(edit, _)| edit)).max()
                }
                Record::Sending(write) => write.edits.iter().max(),
                _ => None,
            };
            if named.is_some_and(|edit| *edit >= plan.edits.len()) {
                return Err(io::Error::other("an edit is missing"));
            }
            is_complete |= matches!(record, Record::Complete);
            file_bytes = place.end;
            plan.apply(record, place);
        }
        if !is_complete {
            return Err(io::Error::other("it is truncated"));
        }
        plan.file.truncate(file_bytes)?;
        Ok(plan)
    }

    /// Adds a record to the plan and to its file.
    pub(super) fn record(&mut self, record: Record) -> Result<(), Failure> {
        let place = self.file.append(&record)?;
        self.apply(record, place);
        Ok(())
    }

    fn apply(&mut self, record: Record, place: Range<u64>) {
        match record {
            Record::Edit(values) => self.add_edit(&values, place),
            Record::Step { step, exclusions, revisions } => {
                for (edit, exclusion) in exclusions {
                    self.edits[edit].exclusion = Some(exclusion);
                }
                for (edit, revision) in step.edits.iter().zip(revisions) {
                    self.key_revisions[self.edits[*edit].key_number] = revision;
                }
                self.steps.push(step);
            }
            Record::Sending(write) => self.last_write = Some(write),
            Record::Sent(revision) => {
                let Some((write, revision)) = self.last_write.take().zip(revision) else { return };
                self.own_revisions.insert(revision);
                for edit in write.edits {
                    let edit = &mut self.edits[edit];
                    edit.is_done = write.direction == Direction::Forward;
                    let exists = edit.deadline_ms(write.direction) > write.time_ms;
                    self.key_revisions[edit.key_number] = exists.then_some(revision);
                }
            }
            Record::Jobs { revision, jobs } => {
                self.jobs.revision = revision;
                jobs.into_iter().for_each(|(index, job)| self.jobs.set(index, job));
            }
            Record::JobRow(_) | Record::Complete => {}
            Record::Finished => self.is_finished = true,
            Record::Undone => (self.is_finished, self.is_undone) = (true, true),
        }
    }

    fn add_edit(&mut self, values: &Values, place: Range<u64>) {
        let versions = [&values.current, &values.target];
        let deadline_ms = |version: &KeyVersion| {
            version
                .expires_in_ms
                .map_or(u64::MAX, |ttl_ms| values.read_at_ms.saturating_add(ttl_ms))
        };
        // A value is sent in Base64.
        let size = |it: &KeyVersion| {
            4 * it.bytes().len().div_ceil(3) + 2 * it.content_type.as_ref().map_or(0, String::len)
        };
        let version_bytes = versions.into_iter().flatten().map(size).max().unwrap_or(0);
        let is_escaped = |byte: &u8| matches!(byte, ..b' ' | b'"' | b'\\');
        let key_bytes = values.key.len() + 5 * values.key.bytes().filter(is_escaped).count();
        let entry = self.key_numbers.entry(values.key.as_str().into());
        let key = Arc::clone(entry.key());
        let key_number = *entry.or_insert(self.key_revisions.len());
        self.key_revisions.resize(self.key_numbers.len(), None);
        self.edits.push(Edit {
            key,
            key_number,
            deadlines_ms: versions.map(|version| {
                version.as_ref().filter(|it| it.session.is_none()).map_or(0, deadline_ms)
            }),
            request_bytes: OPERATION_OVERHEAD_BYTES + 2 * key_bytes + version_bytes,
            is_insert: values.current.is_none(),
            is_done: false,
            // A file of release 0.7.0 may have such a key.
            exclusion: is_web_session(&values.key).then_some(Exclusion::Session),
            place,
        });
    }

    /// Adds the steps that take back what `done` has written.
    pub(super) fn add_inverse(&mut self, done: &Self) -> Result<(), Failure> {
        for step in done.steps.iter().rev() {
            let (mut edits, mut revisions) = (Vec::new(), Vec::new());
            for edit in step.edits.iter().rev().filter(|edit| done.edits[**edit].is_done) {
                let Values { key, current, target, read_at_ms } = done.values(*edit)?;
                edits.push(self.edits.len());
                revisions.push(done.key_revisions[done.edits[*edit].key_number]);
                let values = Values { key, current: target, target: current, read_at_ms };
                self.record(Record::Edit(values))?;
            }
            if !edits.is_empty() {
                let is_partial = !done.is_whole(step, edits.len());
                let step = Step { revision: step.revision, edits, beyond: None, is_partial };
                self.record(Record::Step { step, exclusions: Vec::new(), revisions })?;
            }
        }
        self.add_inverse_jobs(done)
    }

    /// Returns whether this number of the edits of `step` is all of its transaction.
    pub(super) fn is_whole(&self, step: &Step, edit_count: usize) -> bool {
        let is_skipped = |edit: &&usize| self.edits[**edit].exclusion == Some(Exclusion::Session);
        let skipped = step.edits.iter().filter(is_skipped).count();
        !step.is_partial && step.beyond.is_none() && edit_count + skipped == step.edits.len()
    }

    /// Returns the indexes of the steps that have an edit to make.
    pub(super) fn pending_steps(&self) -> impl Iterator<Item = usize> {
        let is_pending = |step: &Step| step.edits.iter().any(|edit| self.edits[*edit].is_pending());
        (0..self.steps.len()).filter(move |step| is_pending(&self.steps[*step]))
    }

    /// Returns the indexes of the steps to work on: the pending ones, and those that are kept whole
    /// after an earlier run has made a part of them.
    pub(super) fn open_steps(&self) -> impl Iterator<Item = usize> {
        let is_open = |step: &Step| {
            let mut edits = step.edits.iter().map(|edit| &self.edits[*edit]);
            edits.clone().any(Edit::is_pending) || self.is_kept(step) && edits.any(|it| it.is_done)
        };
        (0..self.steps.len()).filter(move |step| is_open(&self.steps[*step]))
    }

    /// Returns whether the transaction of `step` is to be kept whole.
    pub(super) fn is_kept(&self, step: &Step) -> bool {
        let mut exclusions = step.edits.iter().filter_map(|edit| self.edits[*edit].exclusion);
        !self.header.request.by_key && exclusions.any(|it| it != Exclusion::Session)
    }

    /// Returns the revision that `key` has unless another client has written it.
    pub(super) fn revision_of(&self, key: &str) -> Option<u64> {
        self.key_revisions[*self.key_numbers.get(key)?]
    }

    /// Reads the values of an edit from the saved file.
    pub(super) fn values(&self, edit: usize) -> Result<Values, Failure> {
        self.to_values(self.file.read(&self.edits[edit].place)?)
    }

    /// Reads the values of several edits. Those of one step are usually adjacent, and take one read.
    pub(super) fn values_of(&self, edits: &[usize]) -> Result<Vec<Values>, Failure> {
        let places = Vec::from_iter(edits.iter().map(|edit| self.edits[*edit].place.clone()));
        self.file.read_many(&places)?.into_iter().map(|record| self.to_values(record)).collect()
    }

    fn to_values(&self, record: Record) -> Result<Values, Failure> {
        match record {
            Record::Edit(values) => Ok(values),
            _ => Err(Failure::file("read", &self.file.path, "it has been edited")),
        }
    }

    pub(super) fn save(&mut self) -> Result<(), Failure> {
        if self.file.is_saved {
            return Ok(());
        }
        self.record(Record::Complete)?;
        self.file.save()
    }

    /// Records why a repeated command must not resume this plan.
    pub(super) fn end(&mut self, record: Record) -> Result<(), Failure> {
        self.record(record)?;
        self.file.flush()
    }
}
