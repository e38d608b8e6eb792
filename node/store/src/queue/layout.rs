//! The keys and values of jobs. The format is frozen.
//!
//! A job is one row, which moves between three keys under `hearth/queues/NAME/`:
//!
//! | Key | The job |
//! |---|---|
//! | `waiting/DUE/ID` | may start at `DUE`: the cluster clock in milliseconds, with 20 digits |
//! | `running/ID` | was claimed by a worker, which may have stopped since |
//! | `failed/ID` | has no attempts left |
//!
//! Counts and the oldest due time therefore need no values. A value is a JSON object with `payload`
//! and, later, `attempts`, `crashes`, `error` and `failed_at_ms`. Other members are kept.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::name::{decode_name, key_text};
use crate::{Code, Error, Id, Result};

/// The prefix of all jobs.
pub const PREFIX: &str = "hearth/queues/";
/// Maximum size of a queue's name.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum size of a payload, as JSON.
pub const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a stored error. JSON can double it.
pub const ERROR_BYTES_MAX: usize = 512;
/// Maximum size of a valid row. It leaves room for an error within the limit of a value.
const ROW_BYTES_MAX: usize = 1 << 20;

/// Returns whether `name` has 1 to 64 ASCII letters, digits, `-`, `_` and `.`.
pub const fn is_valid_name(name: &str) -> bool {
    let mut rest = name.as_bytes();
    while let [b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.', tail @ ..] = rest {
        rest = tail;
    }
    rest.is_empty() && !name.is_empty() && name.len() <= NAME_BYTES_MAX
}

/// The keys of the queue with this name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueKeys<'a>(pub &'a str);

impl<'a> QueueKeys<'a> {
    /// Returns the queue whose prefix `key` has.
    pub fn of(key: &'a [u8]) -> Option<Self> {
        let rest = key.strip_prefix(PREFIX.as_bytes())?;
        let name = str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'/')?]).ok()?;
        is_valid_name(name).then_some(Self(name))
    }

    /// Returns the prefix of all jobs.
    pub fn prefix(self) -> String {
        format!("{PREFIX}{}/", self.0)
    }

    /// Returns the prefix of the waiting jobs, which sort by their due time.
    pub fn waiting_prefix(self) -> String {
        self.prefix() + "waiting/"
    }

    /// Returns the prefix of the claimed jobs.
    pub fn running_prefix(self) -> String {
        self.prefix() + "running/"
    }

    /// Returns the prefix of the failed jobs.
    pub fn failed_prefix(self) -> String {
        self.prefix() + "failed/"
    }

    /// Returns the key of a waiting job.
    pub fn waiting(self, due_ms: u64, id: Id) -> String {
        format!("{}{due_ms:020}/{id}", self.waiting_prefix())
    }

    /// Returns the key of a claimed job.
    pub fn running(self, id: Id) -> String {
        key_text::<Id>(&self.running_prefix(), &id)
    }

    /// Returns the key of a failed job.
    pub fn failed(self, id: Id) -> String {
        key_text::<Id>(&self.failed_prefix(), &id)
    }

    /// Returns the due time and the ID, if `key` is that of a waiting job.
    pub fn parse_waiting(self, key: &[u8]) -> Option<(u64, Id)> {
        let name = str::from_utf8(key).ok()?.strip_prefix(&self.waiting_prefix())?;
        let (due_ms, id) = name.split_once('/')?;
        Some((decode_name(due_ms, 0).ok()?, decode_name(id, 0).ok()?))
    }

    /// Returns the ID, if `key` is that of a claimed job.
    pub fn parse_running(self, key: &[u8]) -> Option<Id> {
        decode_name(str::from_utf8(key).ok()?.strip_prefix(&self.running_prefix())?, 0).ok()
    }
}

type Members = BTreeMap<String, Box<RawValue>>;

/// The value of a job.
#[derive(Debug, Serialize)]
pub struct JobRow {
    /// The number of attempts that have started.
    pub attempts: u32,
    /// The number of attempts during which their node crashed or was blocked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crashes: Option<u32>,
    /// The reason for which the latest unsuccessful attempt ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The cluster clock when the job ran out of attempts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_at_ms: Option<u64>,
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
        Ok(Self {
            attempts: take(&mut members, "attempts")?.unwrap_or(0),
            crashes: take(&mut members, "crashes")?,
            error: take(&mut members, "error")?,
            failed_at_ms: take(&mut members, "failed_at_ms")?,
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

/// Returns the value of a job that has not been attempted.
pub(crate) fn new_row(payload: &[u8]) -> Result<Bytes> {
    if payload.len() > PAYLOAD_BYTES_MAX {
        let detail = format!(
            "payload: {} bytes; the limit is {PAYLOAD_BYTES_MAX}. Put the data into a table, and \
             enqueue its name",
            payload.len()
        );
        return Err(Error::new(Code::BodyTooLarge, detail));
    }
    Ok([br#"{"payload":"#, payload, b"}"].concat().into())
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
