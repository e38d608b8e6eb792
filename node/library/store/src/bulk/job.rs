//! An attempt of a job, and the rules for its calls of `for_each` and `delete`.
//!
//! | The call has | In the next attempt, it | It is refused if |
//! |---|---|---|
//! | `once(name)` | continues from its [`record`](super::record) | the name is taken, or the attempt has a call with neither |
//! | `each_attempt()` | starts again | |
//! | Neither | starts again | it is not safe to repeat, or the attempt has a named call |
//!
//! The last condition is for a job that clears a total and then adds to it once: a retry would only clear it.
//!
//! Each transaction of a call reads the job's row, so it commits only while the attempt has its claim.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::bulk::record::{CallProgress, Fingerprint, Found, Record, StepRecorder, refusal};
use crate::queue::QueueOptions;
use crate::queue::layout::{JobLocation, JobRow, QueueKeys};
use crate::{Code, Error, Id, Result, Store, Transaction};

/// Maximum size of the name of a call.
const NAME_BYTES_MAX: usize = 1024;

/// The remedy for a job's call that has neither method.
pub(super) const CHOICES: &str = "A job may run again, so add `.once(\"name\")` to the list to change \
    each row once over all attempts, or `.each_attempt()` to start again in each";

tokio::task_local! {
    /// The attempt whose handler this task runs.
    static ATTEMPT: Arc<JobAttempt>;
}

/// What the application has said that a job's next attempt does with a call.
#[derive(Debug)]
pub(super) enum Retry {
    Unstated,
    Once(String),
    EachAttempt,
}

/// The calls that an attempt has begun.
struct Calls {
    /// What the earlier attempts have left in the row.
    record: Result<Record>,
    names: HashSet<String>,
    has_unstated: bool,
    has_each_attempt: bool,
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
    calls: Mutex<Calls>,
}

impl JobAttempt {
    /// Begins an attempt with the `row` that it has claimed.
    pub fn new(options: JobOptions, row: &JobRow) -> Arc<Self> {
        let calls = Mutex::new(Calls {
            record: Record::decode(row),
            names: HashSet::new(),
            has_unstated: false,
            has_each_attempt: false,
        });
        let state = Mutex::new(AttemptState::Running);
        Arc::new(Self { options, started: Instant::now(), state, calls })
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

    /// Admits a call that has neither method. `is_counted` says whether its list has an `offset` or a `limit`.
    fn begin_unstated(&self, is_counted: bool) -> Result<()> {
        let mut calls = self.calls.lock();
        let reason = if is_counted {
            "has a `limit` or an `offset`, so a second one could select other rows"
        } else if !calls.names.is_empty() {
            "follows one with a name, which the next attempt would skip while it repeats this one"
        } else {
            calls.has_unstated = true;
            return Ok(());
        };
        Err(refusal(format!("this call of for_each or delete {reason}. {CHOICES}")))
    }

    fn begin_step(&self, name: &str, fingerprint: Fingerprint) -> Result<(StepRecorder, Found)> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(refusal(format!(
                "once: the name has {} bytes. Choose one of 1 to {NAME_BYTES_MAX} bytes",
                name.len()
            )));
        }
        let mut calls = self.calls.lock();
        if calls.has_unstated {
            return Err(refusal(format!(
                "once({name:?}) follows a for_each or delete without a name, which the next attempt \
                 would repeat while it skips this one. Change that earlier call. {CHOICES}"
            )));
        }
        if !calls.names.insert(name.to_owned()) {
            return Err(refusal(format!(
                "once({name:?}): this attempt has used that name already. Give each call its own, as \
                 with `format!`. If the first has failed, return its error, and the next attempt \
                 continues it"
            )));
        }
        let record = calls.record.as_mut().map_err(|error| error.clone())?;
        let (step, found) = record.find(name, fingerprint)?;
        let recorder = StepRecorder {
            keys: QueueKeys(self.options.queue.name),
            job: self.options.id,
            step,
            list: fingerprint.list,
            follows_unrecorded_call: calls.has_each_attempt,
        };
        Ok((recorder, found))
    }
}

impl fmt::Debug for JobAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobAttempt").finish_non_exhaustive()
    }
}

/// A call in a job.
pub(super) struct JobCall {
    attempt: Arc<JobAttempt>,
    /// False for a remote store, or one that acts as a client, which cannot reach the job's row.
    is_on_own_store: bool,
    /// Set if the call has a name.
    recorder: Option<StepRecorder>,
    pub(super) must_be_repeatable: bool,
}

impl JobCall {
    /// Begins a call on `store`, and returns `None` unless a job makes it. Also returns what earlier attempts
    /// have committed of it. `is_counted` says whether its list has an `offset` or a `limit`.
    pub(super) async fn begin(
        store: &Store,
        retry: &Retry,
        is_counted: bool,
        fingerprint: impl FnOnce() -> Result<Fingerprint>,
    ) -> Result<(Option<Self>, CallProgress)> {
        let attempt = JobAttempt::current().or_else(|| store.1.clone());
        let Some(attempt) = attempt.filter(|attempt| !attempt.has_succeeded()) else {
            return match retry {
                Retry::Once(name) => Err(needs_job(name)),
                Retry::Unstated | Retry::EachAttempt => Ok((None, CallProgress::New)),
            };
        };
        let is_on_own_store = (attempt.options.is_application_store)(&attempt.options.store, store);
        let mut call = Self { attempt, is_on_own_store, recorder: None, must_be_repeatable: false };
        let mut progress = CallProgress::New;
        match retry {
            Retry::Unstated => {
                call.attempt.begin_unstated(is_counted)?;
                call.must_be_repeatable = true;
            }
            Retry::EachAttempt => call.attempt.calls.lock().has_each_attempt = true,
            Retry::Once(name) if !is_on_own_store => return Err(needs_job(name)),
            Retry::Once(name) => {
                let (recorder, found) = call.attempt.begin_step(name, fingerprint()?)?;
                progress = recorder.read(&call.attempt.options.store.current(), found).await?;
                call.recorder = Some(recorder);
            }
        }
        Ok((Some(call), progress))
    }

    /// Returns the fenced store of the job, if the call is to use that.
    pub(super) fn store(&self) -> Option<&Store> {
        self.is_on_own_store.then_some(&self.attempt.options.store)
    }

    pub(super) fn is_recorded(&self) -> bool {
        self.recorder.is_some()
    }

    /// Returns the time until the attempt times out.
    pub(super) fn time_left(&self) -> Duration {
        self.attempt.options.queue.timeout.saturating_sub(self.attempt.started.elapsed())
    }

    /// Returns the job's row, if the call is recorded. Fails with [`Code::LockLost`] if the attempt has ended,
    /// unless it has completed the job and the call needs no record.
    pub(super) async fn read_claim(&self, tx: &Transaction) -> Result<Option<Bytes>> {
        if !self.is_on_own_store {
            return Ok(None);
        }
        let JobOptions { queue, id, .. } = self.attempt.options;
        let json = tx.get_json(&QueueKeys(queue.name).job(JobLocation::running(id))).await?;
        // This worker gives up a claim only after the attempt has ended, and the fence covers the others. So a
        // row that was read before this check is that of this attempt.
        let state = *self.attempt.state.lock();
        match (json, state) {
            (Some(json), AttemptState::Running | AttemptState::Succeeded) => {
                Ok(self.is_recorded().then_some(json))
            }
            (None, AttemptState::Succeeded) if !self.is_recorded() => Ok(None),
            _ => {
                let detail = "this attempt has ended, or its job was deleted. Await for_each and \
                    delete before the handler returns";
                Err(Error::new(Code::LockLost, detail))
            }
        }
    }

    /// Writes the new `progress` of this call. `claim` is the result of [`JobCall::read_claim`].
    pub(super) async fn record(
        &self,
        tx: &Transaction,
        claim: &[u8],
        progress: CallProgress,
    ) -> Result<()> {
        match &self.recorder {
            Some(recorder) => recorder.write(tx, JobRow::decode(claim)?, progress).await,
            None => Ok(()),
        }
    }
}

fn needs_job(name: &str) -> Error {
    refusal(format!(
        "once({name:?}) records its progress with a running job, but this store has none. Use \
         `job.store()`, before the job completes"
    ))
}
