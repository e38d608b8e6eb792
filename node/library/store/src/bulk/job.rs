//! The record of a job's calls of `for_each` and `delete`, from which its next attempt continues them.
//!
//! The record is a member of the job's row, so it moves and ends with the job. Each transaction of a call reads
//! that row and writes the record, so the two commit together, and only while the attempt has its claim.
//!
//! A call continues the first recorded one that has the same [`Fingerprint`] and that this attempt has not
//! continued yet. Without one, it is new, unless it might be a recorded call in another form. Then it is not
//! recorded, and must be safe to repeat.
//!
//! **Known shortcoming.** What a closure has captured is invisible. Calls from one place with one list differ
//! only by their order.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use xxhash_rust::xxh3::xxh3_64;

use crate::queue::QueueOptions;
use crate::queue::layout::{JobLocation, JobRow, QueueKeys};
use crate::{Code, Error, Id, Result, Store, Transaction};

/// Maximum number of recorded calls. Each takes about 100 bytes, which every later transaction writes again.
const CALLS_MAX: usize = 1000;
/// Maximum size of a record. With the largest payload, the row stays valid.
const RECORD_BYTES_MAX: usize = 512 << 10;

const TOO_MANY_CALLS: &str = "A job records its first 1000 calls of for_each and delete, and this \
    is a later one. Enqueue a job for each part of the work";
const OTHER_STORE: &str = "Its job cannot record it, because the store is not the application's on \
    this node. Use `job.store()`";
const CHANGED_CALL: &str = "An earlier attempt of its job may have made this call with other bounds, \
    from another place, or concurrently with an equal one. Make the same calls in each attempt, \
    with bounds from the payload or `job.scheduled_at()`, or make the closure skip the rows that it \
    has changed";
const REPEATED_CALL: &str = "The same call has failed or was cancelled in this attempt of its job. \
    Return that error from the handler, so that the next attempt continues the call";

tokio::task_local! {
    /// The attempt whose handler this task runs.
    static ATTEMPT: Arc<JobAttempt>;
}

/// The member `changes` of a job's row. The format is frozen.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// The [build](JobOptions::build) that the sites belong to.
    build: u64,
    /// In the order in which they began.
    calls: Vec<(Fingerprint, CallProgress)>,
}

impl Record {
    fn decode(json: Option<&RawValue>) -> Result<Self> {
        json.map_or(Ok(Self::default()), |json| serde_json::from_str(json.get())).map_err(|cause| {
            let detail = "the member `changes` of the job's row is invalid. Delete the job";
            Error::new(Code::UnexpectedValue, detail).with_cause(cause)
        })
    }
}

/// The [hashes](hash) by which a call is recognized.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    /// Of the method, the table or index, and the arguments of `within` and `equal`.
    pub(super) list: u64,
    /// Of those and all other options. `None` if an equal call ran concurrently, so that they have no order.
    pub(super) call: Option<u64>,
    /// Of its place in the source. `None` if that was another build's, whose lines may have moved.
    pub(super) site: Option<u64>,
}

/// Returns 48 bits, which any reader of JSON keeps exactly.
pub(super) fn hash(value: &impl Serialize) -> Result<u64> {
    Ok(xxh3_64(&serde_json::to_vec(value).map_err(Error::internal)?) >> 16)
}

/// What a call has committed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CallProgress {
    #[default]
    New,
    At(Position),
    /// With the number of visited rows.
    Done(u64),
}

/// The place between two pages.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The number of visited rows.
    pub(super) rows: u64,
    /// The last key of the previous page.
    pub(super) after: String,
    /// The last key of the last page. Rows beyond it were added later.
    pub(super) last: String,
    /// The lowest and highest key or index position that an `offset` or `limit` has selected. The change itself
    /// may make those select other rows.
    pub(super) window: Option<[String; 2]>,
}

/// A recorded call, as this attempt sees it.
struct KnownCall {
    fingerprint: Fingerprint,
    state: CallState,
}

#[derive(PartialEq, Eq)]
enum CallState {
    /// An earlier attempt has left it so, and this one has not continued it.
    Earlier(CallProgress),
    Running,
    Finished,
    /// It has returned an error, or was dropped.
    Failed,
}

impl KnownCall {
    /// Returns whether `call` continues this one.
    fn is_continued_by(&self, call: Fingerprint) -> bool {
        matches!(self.state, CallState::Earlier(_))
            && self.fingerprint.call == call.call
            && (self.fingerprint.site.is_none() || self.fingerprint.site == call.site)
    }

    /// Returns whether `call`, which continues none, might be this one in another form.
    fn may_have_become(&self, call: Fingerprint) -> bool {
        let is_same_list = self.fingerprint.list == call.list;
        match self.state {
            CallState::Earlier(CallProgress::Done(_)) => is_same_list,
            // A new release may select the same rows through another list.
            CallState::Earlier(CallProgress::At(_)) => {
                is_same_list || self.fingerprint.site.is_none()
            }
            _ => false,
        }
    }

    fn is_retried_by(&self, call: Fingerprint) -> bool {
        let Fingerprint { list, site, .. } = self.fingerprint;
        self.state == CallState::Failed && list == call.list && site == call.site
    }
}

/// The circumstances of a [`JobAttempt`].
#[derive(Debug)]
pub struct JobOptions {
    /// Fenced by the worker's lock.
    pub store: Store,
    /// The job's queue.
    pub queue: QueueOptions,
    /// The job's ID.
    pub id: Id,
    /// Equal only for programs whose calls are at the same places in the source.
    pub build: u64,
    /// Returns whether the second store is on the node of the first, and acts as the application.
    pub is_application_store: fn(&Store, &Store) -> bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AttemptState {
    Running,
    Succeeded,
    Ended,
}

/// One attempt of a job.
pub struct JobAttempt {
    options: JobOptions,
    started: Instant,
    state: Mutex<AttemptState>,
    /// The stored calls, at the same indexes, and then those that have begun since.
    calls: Mutex<Result<Vec<KnownCall>>>,
}

impl JobAttempt {
    /// Begins an attempt with the `row` that it has claimed.
    pub fn new(mut options: JobOptions, row: &JobRow) -> Arc<Self> {
        options.build >>= 16;
        let calls = Record::decode(row.changes.as_deref()).map(|Record { build, calls }| {
            let known = |(fingerprint, progress): (Fingerprint, _)| {
                let site = fingerprint.site.filter(|_| build == options.build);
                let fingerprint = Fingerprint { site, ..fingerprint };
                KnownCall { fingerprint, state: CallState::Earlier(progress) }
            };
            calls.into_iter().map(known).collect()
        });
        let state = Mutex::new(AttemptState::Running);
        Arc::new(Self { options, started: Instant::now(), state, calls: Mutex::new(calls) })
    }

    /// Returns the attempt whose handler is calling.
    pub(crate) fn current() -> Option<Arc<Self>> {
        ATTEMPT.try_with(Arc::clone).ok()
    }

    /// Returns a store whose calls belong to this attempt in any task.
    pub fn store(self: &Arc<Self>) -> Store {
        Store(Arc::clone(&self.options.store.0), Some(Arc::clone(self)))
    }

    /// Runs the handler, whose calls belong to this attempt through any store of the application. No call
    /// commits once it has failed or was dropped.
    pub async fn run<E>(
        self: Arc<Self>,
        handler: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        struct EndOnDrop(Arc<JobAttempt>);
        impl Drop for EndOnDrop {
            fn drop(&mut self) {
                let mut state = self.0.state.lock();
                if *state == AttemptState::Running {
                    *state = AttemptState::Ended;
                }
            }
        }
        let attempt = EndOnDrop(Arc::clone(&self));
        ATTEMPT.scope(self, handler).await.inspect(|()| attempt.0.succeed())
    }

    /// Records that the job is complete, so that later calls are no longer its own.
    pub fn succeed(&self) {
        *self.state.lock() = AttemptState::Succeeded;
    }

    fn has_succeeded(&self) -> bool {
        *self.state.lock() == AttemptState::Succeeded
    }

    /// Returns the index of a call and what it has committed, or the reason why it cannot be recorded.
    fn begin_call(
        calls: &mut Vec<KnownCall>,
        mut fingerprint: Fingerprint,
    ) -> Result<(usize, CallProgress), &'static str> {
        if calls.iter().any(|call| call.is_retried_by(fingerprint)) {
            return Err(REPEATED_CALL);
        }
        if let Some(index) = calls.iter().position(|call| call.is_continued_by(fingerprint)) {
            let call = KnownCall { fingerprint, state: CallState::Running };
            if let CallState::Earlier(progress) = std::mem::replace(&mut calls[index], call).state {
                return Ok((index, progress));
            }
        }
        if calls.iter().any(|call| call.may_have_become(fingerprint)) {
            return Err(CHANGED_CALL);
        }
        if calls.len() >= CALLS_MAX {
            return Err(TOO_MANY_CALLS);
        }
        let unordered = Fingerprint { call: None, ..fingerprint };
        let equal = [fingerprint, unordered];
        for call in calls.iter_mut() {
            if call.state == CallState::Running && equal.contains(&call.fingerprint) {
                call.fingerprint = unordered;
                fingerprint = unordered;
            }
        }
        calls.push(KnownCall { fingerprint, state: CallState::Running });
        Ok((calls.len() - 1, CallProgress::New))
    }
}

impl fmt::Debug for JobAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobAttempt").finish_non_exhaustive()
    }
}

/// The relation of a call to a job.
pub(super) enum JobContext {
    Outside,
    /// A job makes the call on a store that cannot reach its row.
    OtherStore,
    Call(JobCall),
}

impl JobContext {
    /// Begins a call on `store`. Also returns what earlier attempts have committed of it.
    pub(super) fn enter(
        store: &Store,
        fingerprint: impl FnOnce() -> Result<Fingerprint>,
    ) -> Result<(Self, CallProgress)> {
        let attempt = JobAttempt::current().or_else(|| store.1.clone());
        let Some(attempt) = attempt.filter(|attempt| !attempt.has_succeeded()) else {
            return Ok((Self::Outside, CallProgress::New));
        };
        if !(attempt.options.is_application_store)(&attempt.options.store, store) {
            return Ok((Self::OtherStore, CallProgress::New));
        }
        let fingerprint = fingerprint()?;
        let begun = match &mut *attempt.calls.lock() {
            Ok(calls) => JobAttempt::begin_call(calls, fingerprint),
            Err(error) => return Err(error.clone()),
        };
        let (index, progress) = match begun {
            Ok((index, progress)) => (Ok(index), progress),
            Err(obstacle) => (Err(obstacle), CallProgress::New),
        };
        Ok((Self::Call(JobCall { attempt, index }), progress))
    }

    pub(super) fn call(&self) -> Option<&JobCall> {
        if let Self::Call(call) = self { Some(call) } else { None }
    }

    pub(super) fn is_recorded(&self) -> bool {
        self.call().is_some_and(|call| call.index.is_ok())
    }

    /// Returns why the next attempt of the job would repeat the call, with the remedy.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        match self {
            Self::Outside => None,
            Self::OtherStore => Some(OTHER_STORE),
            Self::Call(call) => call.index.err(),
        }
    }
}

/// A call in a job. Dropping it before [`JobCall::finish`] marks it as failed.
pub(super) struct JobCall {
    attempt: Arc<JobAttempt>,
    /// Its place in the record, or the reason why it has none.
    index: Result<usize, &'static str>,
}

impl JobCall {
    pub(super) fn store(&self) -> &Store {
        &self.attempt.options.store
    }

    /// Returns the time until the attempt times out.
    pub(super) fn time_left(&self) -> Duration {
        self.attempt.options.queue.timeout.saturating_sub(self.attempt.started.elapsed())
    }

    fn row(&self) -> (QueueKeys<'static>, JobLocation) {
        let JobOptions { queue, id, .. } = self.attempt.options;
        (QueueKeys(queue.name), JobLocation::running(id))
    }

    /// Returns the job's row, or `None` if this attempt has completed the job. Fails with [`Code::LockLost`] if
    /// it has ended in any other way.
    pub(super) async fn read_claim(&self, tx: &Transaction) -> Result<Option<JobRow>> {
        let (keys, location) = self.row();
        let json = tx.get_json(&keys.job(location)).await?;
        // This worker gives up a claim only after the attempt has ended, and the fence covers the others. So a
        // row that was read before this check is that of this attempt.
        let state = *self.attempt.state.lock();
        match (json, state) {
            (Some(json), AttemptState::Running | AttemptState::Succeeded) => {
                JobRow::decode(&json).map(Some)
            }
            (None, AttemptState::Succeeded) => Ok(None),
            _ => {
                let detail = "this attempt has ended, or its job was deleted. Await for_each and \
                    delete before the handler returns";
                Err(Error::new(Code::LockLost, detail))
            }
        }
    }

    /// Writes the row that [`JobCall::read_claim`] has returned, with the new `progress` of this call.
    pub(super) fn record(
        &self,
        tx: &Transaction,
        mut row: JobRow,
        progress: CallProgress,
    ) -> Result<()> {
        // Only the row knows which transactions of the other calls have committed.
        let mut stored = Record::decode(row.changes.as_deref())?.calls.into_iter();
        let mut calls = Vec::new();
        for call in self.attempt.calls.lock().iter().flatten() {
            calls.push((call.fingerprint, stored.next().map_or_default(|(_, progress)| progress)));
        }
        if let Some((_, own)) = self.index.ok().and_then(|index| calls.get_mut(index)) {
            *own = progress;
        }
        let record = Record { build: self.attempt.options.build, calls };
        let json = to_raw_value(&record).map_err(Error::internal)?;
        if json.get().len() > RECORD_BYTES_MAX {
            let detail = format!(
                "the positions of this job's calls reached {} bytes; the limit is \
                 {RECORD_BYTES_MAX}. Make fewer calls at once",
                json.get().len()
            );
            return Err(Error::new(Code::InvalidBody, detail).misuse());
        }
        row.changes = Some(json);
        let (keys, location) = self.row();
        tx.put_job(keys, location, row.encode()?);
        Ok(())
    }

    pub(super) fn finish(&self) {
        self.end(CallState::Finished);
    }

    fn end(&self, state: CallState) {
        if let (Ok(index), Ok(calls)) = (self.index, &mut *self.attempt.calls.lock())
            && calls[index].state == CallState::Running
        {
            calls[index].state = state;
        }
    }
}

impl Drop for JobCall {
    fn drop(&mut self) {
        self.end(CallState::Failed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_beyond_the_limit_are_not_recorded() {
        let mut calls = Vec::new();
        let mut begin = |list| {
            let fingerprint = Fingerprint { list, call: Some(list), site: Some(0) };
            JobAttempt::begin_call(&mut calls, fingerprint).map(|(index, _)| index)
        };
        assert!((0..1000).map(&mut begin).eq((0..1000).map(Ok)));
        assert_eq!(begin(1000), Err(TOO_MANY_CALLS));
    }

    #[test]
    fn the_format_is_frozen() {
        let json = concat!(
            r#"{"build":1,"calls":[[{"list":2,"call":3,"site":4},{"done":5}],"#,
            r#"[{"list":2,"call":null,"site":null},"new"],[{"list":6,"call":7,"site":8},"#,
            r#"{"at":{"rows":9,"after":"a/1","last":"a/2","window":["b","c"]}}]]}"#
        );
        let record: Record = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), json);
    }
}
