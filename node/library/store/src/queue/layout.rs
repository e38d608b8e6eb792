//! The keys and values of jobs. The format is frozen.
//!
//! A job is one row, which moves between these keys under `hearth/queues/NAME/`:
//!
//! | Key | The job | Since level |
//! |---|---|---|
//! | `waiting/DUE/ID` | may start at `DUE`: the cluster clock in milliseconds, with 20 digits | 10 |
//! | `scheduled/DUE/ID` | may start at `DUE` on the leader's wall clock | 11 |
//! | `running/ID` | was claimed by a worker, which may have stopped since | 10 |
//! | `retrying/DUE/ID` | has failed an attempt, and may start again at `DUE` on the cluster clock | 11 |
//! | `retrying/N/ID` | has been interrupted `N` times, with `N` below 10, and waits for a spare voter | 11 |
//! | `failed/ID` | has no attempts left | 10 |
//!
//! Counts and the oldest due time therefore need no values. A value is a [`JobRow`]. Release 0.6.0 takes an
//! interrupted job for an overdue retry, so a rollback strands none.
//!
//! Level 11 adds two rows that are not jobs. No job starts while `paused` exists. `keys/KEY` has, as a
//! JSON string, the [`JobLocation`] at which the latest job with that key waits, or last waited. It is
//! deleted when that job ends, and a job that it no longer names does not start again.
//!
//! Level 14 adds `steps/ID/FOLDER/NAME`, with the progress of a job's named calls beyond those in its row.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use hearthdb_model::keys::{QUEUE_PREFIX, QUEUES_PAUSED_KEY, WORKER_PREFIX};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::name::decode_name;
use crate::{Code, Error, Id, Result};

/// Maximum size of a job's key. Percent-encoding can triple it.
pub const KEY_BYTES_MAX: usize = 128;
/// Maximum size of a queue's name.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum size of a payload, as JSON.
pub const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a stored error. JSON can double it.
pub const ERROR_BYTES_MAX: usize = 512;
/// Maximum size of a valid row. It leaves room for an error within the limit of a value.
const ROW_BYTES_MAX: usize = 1 << 20;
/// The due time of a job that an operator or a stopping node has released. It starts first, and even while
/// its queue waits for a spare voter.
pub const RELEASED_DUE_MS: u64 = 0;
/// A lower due time of a retry is a number of interruptions.
const RETRY_DUE_MS_MIN: u64 = 10;

/// Returns whether `name` has 1 to 64 ASCII letters, digits, `-`, `_` and `.`.
pub const fn is_valid_name(name: &str) -> bool {
    let mut rest = name.as_bytes();
    while let [b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.', tail @ ..] = rest {
        rest = tail;
    }
    rest.is_empty() && !name.is_empty() && name.len() <= NAME_BYTES_MAX
}

/// The state of a job. The [module](self) describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "see the table of the module")]
pub enum JobState {
    Waiting,
    Scheduled,
    Running,
    Interrupted,
    Retrying,
    Failed,
}

impl JobState {
    /// All states.
    pub const ALL: [Self; 6] = [
        Self::Waiting,
        Self::Scheduled,
        Self::Running,
        Self::Interrupted,
        Self::Retrying,
        Self::Failed,
    ];

    /// Returns the name that operators use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Scheduled => "scheduled",
            Self::Running => "running",
            Self::Interrupted => "interrupted",
            Self::Retrying => "retrying",
            Self::Failed => "failed",
        }
    }

    /// Returns the state with this [name](Self::name).
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.name() == name)
    }

    /// Returns the segment of the keys of its jobs.
    fn segment(self) -> &'static str {
        if self == Self::Interrupted { Self::Retrying.name() } else { self.name() }
    }

    /// Returns whether a job in this state waits for an attempt.
    pub fn is_pending(self) -> bool {
        !matches!(self, Self::Running | Self::Failed)
    }
}

/// The key of a job, without the prefix of its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobLocation {
    /// The job's state.
    pub state: JobState,
    /// In milliseconds since the Unix epoch, or 0 unless the job is pending. For an interrupted job, it is
    /// the number of [interruptions](Self::interruptions).
    pub due_ms: u64,
    /// The job's ID.
    pub id: Id,
}

impl JobLocation {
    /// Returns the location of a waiting job.
    pub fn waiting(due_ms: u64, id: Id) -> Self {
        Self { state: JobState::Waiting, due_ms, id }
    }

    /// Returns the location of a claimed job.
    pub fn running(id: Id) -> Self {
        Self { state: JobState::Running, due_ms: 0, id }
    }

    /// Returns the location of a job that has had this number of interruptions.
    pub fn interrupted(interruptions: u32, id: Id) -> Self {
        let due_ms = u64::from(interruptions).min(RETRY_DUE_MS_MIN - 1);
        Self { state: JobState::Interrupted, due_ms, id }
    }

    /// Returns the number of interruptions of an interrupted job, and 0 for any other.
    pub fn interruptions(self) -> u64 {
        if self.state == JobState::Interrupted { self.due_ms.max(1) } else { 0 }
    }

    /// Returns the location of a failed job.
    pub fn failed(id: Id) -> Self {
        Self { state: JobState::Failed, due_ms: 0, id }
    }

    /// Reverses [`fmt::Display`].
    pub fn parse(text: &str) -> Option<Self> {
        let (state, rest) = text.split_once('/')?;
        let state = JobState::parse(state).filter(|state| *state != JobState::Interrupted)?;
        if !state.is_pending() {
            return Some(Self { state, due_ms: 0, id: decode_name(rest, 0).ok()? });
        }
        let (due_ms, id) = rest.split_once('/')?;
        let due_ms = decode_name(due_ms, 0).ok()?;
        let is_interrupted = state == JobState::Retrying && due_ms < RETRY_DUE_MS_MIN;
        let state = if is_interrupted { JobState::Interrupted } else { state };
        Some(Self { state, due_ms, id: decode_name(id, 0).ok()? })
    }
}

impl fmt::Display for JobLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { state, due_ms, id } = self;
        if state.is_pending() {
            write!(f, "{}/{due_ms:020}/{id}", state.segment())
        } else {
            write!(f, "{}/{id}", state.segment())
        }
    }
}

/// The keys of the queue with this name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueKeys<'a>(pub &'a str);

impl<'a> QueueKeys<'a> {
    /// Returns the queue whose prefix `key` has.
    pub fn of(key: &'a [u8]) -> Option<Self> {
        let rest = key.strip_prefix(QUEUE_PREFIX.as_bytes())?;
        let name = str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'/')?]).ok()?;
        is_valid_name(name).then_some(Self(name))
    }

    /// Returns the prefix of all jobs.
    pub fn prefix(self) -> String {
        format!("{QUEUE_PREFIX}{}/", self.0)
    }

    /// Returns the keys of the jobs in `state`. They sort by their due time, and then by their ID.
    pub fn state_range(self, state: JobState) -> Range<String> {
        let segment = self.prefix() + state.segment();
        let first_retry = || format!("{segment}/{RETRY_DUE_MS_MIN:020}");
        let start = if state == JobState::Retrying { first_retry() } else { format!("{segment}/") };
        // The character 0 follows the slash.
        let end =
            if state == JobState::Interrupted { first_retry() } else { format!("{segment}0") };
        start..end
    }

    /// Returns the lock of the node that starts the jobs.
    pub fn lock(self) -> String {
        format!("{QUEUE_PREFIX}{}", self.0)
    }

    /// Returns the lock that the worker with this session holds for as long as it may run jobs.
    pub fn worker_lock(self, session: u64) -> String {
        format!("{WORKER_PREFIX}{}/{session}", self.0)
    }

    /// Returns the key of a job.
    pub fn job(self, location: JobLocation) -> String {
        format!("{QUEUE_PREFIX}{}/{location}", self.0)
    }

    /// Reverses [`QueueKeys::job`].
    pub fn parse(self, key: &[u8]) -> Option<JobLocation> {
        let name = str::from_utf8(key).ok()?.strip_prefix(QUEUE_PREFIX)?;
        JobLocation::parse(name.strip_prefix(self.0)?.strip_prefix('/')?)
    }

    /// Returns the key of the row that names the latest job with `job_key`.
    pub fn latest(self, job_key: &str) -> String {
        format!("{QUEUE_PREFIX}{}/keys/{}", self.0, utf8_percent_encode(job_key, NON_ALPHANUMERIC))
    }

    /// Returns the prefix of the steps that do not fit in the rows of their jobs.
    pub fn steps(self) -> String {
        self.prefix() + "steps/"
    }

    /// Returns the prefix of the steps of one job.
    pub fn steps_of(self, job: Id, folder: Id) -> String {
        format!("{}{job}/{folder}/", self.steps())
    }

    /// Returns the job and the folder of a key that begins with [`QueueKeys::steps_of`].
    pub fn parse_step(self, key: &[u8]) -> Option<(Id, Id)> {
        let (job, rest) = str::from_utf8(key).ok()?.strip_prefix(&self.steps())?.split_once('/')?;
        let (folder, _) = rest.split_once('/')?;
        Some((decode_name(job, 0).ok()?, decode_name(folder, 0).ok()?))
    }

    /// Returns the key that pauses only this queue.
    pub fn paused(self) -> String {
        self.prefix() + "paused"
    }

    /// Returns the keys of which each pauses this queue.
    pub fn pauses(self) -> [String; 2] {
        [self.paused(), QUEUES_PAUSED_KEY.to_owned()]
    }
}

type Members = BTreeMap<String, Box<RawValue>>;

/// The value of a job: a JSON object in which only `payload` is required. Unknown members are kept.
#[derive(Debug, Serialize)]
pub struct JobRow {
    /// The number of attempts that have started.
    pub attempts: u32,
    /// The number of attempts during which the session of their worker ended.
    #[serde(rename = "crashes", skip_serializing_if = "Option::is_none")]
    pub interruptions: Option<u32>,
    /// The reason for which the latest unsuccessful attempt ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The cluster clock when the job ran out of attempts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_at_ms: Option<u64>,
    /// The key with which the job was enqueued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key that the job had until it failed. It has no effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_key: Option<String>,
    /// The wall time for which the job was enqueued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled_at_ms: Option<u64>,
    /// The session of the worker whose attempt has no recorded end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<u64>,
    /// The progress of the handler's named calls of `for_each` and `delete`. Release 0.7.0 keeps it, unread.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<Box<RawValue>>,
    /// The argument of the handler, exactly as it was enqueued.
    pub payload: Box<RawValue>,
    #[serde(flatten)]
    unknown: Members,
}

impl JobRow {
    /// Fails with [`Code::UnexpectedValue`] if the value is not a job.
    pub fn decode(json: &[u8]) -> Result<Self> {
        if json.len() > ROW_BYTES_MAX {
            return Err(not_a_job(format!("{} bytes; the limit is {ROW_BYTES_MAX}", json.len())));
        }
        let mut members: Members = serde_json::from_slice(json).map_err(not_a_job)?;
        let key: Option<String> = take(&mut members, "key")?;
        key.as_deref().map(check_key).transpose().map_err(not_a_job)?;
        Ok(Self {
            attempts: take(&mut members, "attempts")?.unwrap_or(0),
            interruptions: take(&mut members, "crashes")?,
            error: take(&mut members, "error")?,
            failed_at_ms: take(&mut members, "failed_at_ms")?,
            key,
            former_key: take(&mut members, "former_key")?,
            scheduled_at_ms: take(&mut members, "scheduled_at_ms")?,
            worker: take(&mut members, "worker")?,
            changes: members.remove("changes"),
            payload: members.remove("payload").ok_or_else(|| not_a_job("it has no payload"))?,
            unknown: members,
        })
    }

    /// Returns the value to store.
    pub fn encode(&self) -> Result<Bytes> {
        serde_json::to_vec(self).map(Bytes::from).map_err(Error::internal)
    }

    /// Stores the beginning of `error`, as one line.
    pub fn set_error(&mut self, error: &str) {
        let fits =
            error.char_indices().take_while(|(at, it)| at + it.len_utf8() <= ERROR_BYTES_MAX);
        self.error = Some(fits.map(|(_, it)| if it.is_control() { ' ' } else { it }).collect());
    }
}

/// Fails with [`Code::BodyTooLarge`] if the JSON of a payload exceeds its limit.
pub(crate) fn check_payload(json: &[u8]) -> Result<()> {
    if json.len() <= PAYLOAD_BYTES_MAX {
        return Ok(());
    }
    let detail = format!(
        "payload: {} bytes; the limit is {PAYLOAD_BYTES_MAX}. Put the data into a table, and \
         enqueue its name",
        json.len()
    );
    Err(Error::new(Code::BodyTooLarge, detail))
}

/// Fails with [`Code::InvalidKey`] if the key of a job is empty or too long.
pub(crate) fn check_key(key: &str) -> Result<()> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(());
    }
    let detail = format!(
        "the key of a job has {} bytes. Choose one of 1 to {KEY_BYTES_MAX} bytes",
        key.len()
    );
    Err(Error::new(Code::InvalidKey, detail))
}

/// Returns the value of a job that has not been attempted.
pub(crate) fn new_row(payload: &[u8], key: Option<&str>, scheduled_at_ms: Option<u64>) -> Bytes {
    let key = key.map(|key| format!(r#""key":{},"#, serde_json::Value::from(key)));
    let time = scheduled_at_ms.map(|time_ms| format!(r#""scheduled_at_ms":{time_ms},"#));
    let head = format!(r#"{{{}{}"payload":"#, key.unwrap_or_default(), time.unwrap_or_default());
    [head.as_bytes(), payload, b"}"].concat().into()
}

/// Returns whether no handler has seen the ID of this job. [`JobRow::encode`] begins with `attempts`,
/// and [`new_row`] omits that.
pub(crate) fn is_new_row(json: &[u8]) -> bool {
    !json.starts_with(br#"{"attempts":"#)
}

fn take<T: DeserializeOwned>(members: &mut Members, name: &str) -> Result<Option<T>> {
    members
        .remove(name)
        .map_or(Ok(None), |json| serde_json::from_str(json.get()).map_err(not_a_job))
}

fn not_a_job(cause: impl Into<axum_core::BoxError>) -> Error {
    Error::new(Code::UnexpectedValue, "the row is not a job. Correct or delete it")
        .with_cause(cause)
}
