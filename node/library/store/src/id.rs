//! Generated IDs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::{Builder, Uuid};

use crate::name::NamePart;
use crate::{Code, Error, Result};

/// A unique ID that sorts by the time of its creation: a UUID of version 7 (RFC 9562). In keys, JSON
/// and paths it is the usual text of 36 characters.
///
/// The IDs of one process strictly increase. Those of different processes are ordered by their
/// clocks, to the millisecond. That need not be the order of their commits, so use a watch to follow
/// new entries. An ID reveals when it was created, and is not suitable as a secret.
///
/// ```
/// use hearth::Id;
///
/// let (first, second) = (Id::new(), Id::new());
/// assert!(first < second);
/// assert_eq!(first.to_string().parse::<Id>()?, first);
/// # Ok::<_, hearth::Error>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Id(Uuid);

impl Id {
    /// Generates an ID, without a request to the store.
    #[expect(clippy::new_without_default, reason = "a missing field would differ on every read")]
    pub fn new() -> Self {
        Self(Uuid::now_v7())
    }

    /// Returns the ID of a job with a key: a UUID of version 8, whose last four bytes are the key's CRC-32.
    /// A worker can thus keep the jobs of one key apart without reading their values.
    pub(crate) fn with_job_key(self, key: &str) -> Self {
        let mut bytes = self.0.into_bytes();
        bytes[12..].copy_from_slice(&crc32fast::hash(key.as_bytes()).to_be_bytes());
        Self(Builder::from_custom_bytes(bytes).into_uuid())
    }

    /// Returns the ID of the job of a schedule's slot. A worker takes all those of one schedule for
    /// jobs with the key `schedule_key`, and so keeps them apart.
    #[doc(hidden)]
    #[must_use]
    pub fn of_slot(schedule_key: &str, slot_ms: u64) -> Self {
        let id = Self(Builder::from_unix_timestamp_millis(slot_ms, &[0; 10]).into_uuid());
        id.with_job_key(schedule_key)
    }

    /// Returns the hash of the key, if this is the ID of a job that has one.
    #[doc(hidden)]
    pub fn job_key_hash(self) -> Option<u32> {
        let [.., a, b, c, d] = self.0.into_bytes();
        (self.0.get_version_num() == 8).then_some(u32::from_be_bytes([a, b, c, d]))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Fails with [`Code::InvalidParameter`] if the text is not a UUID.
impl FromStr for Id {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Uuid::try_parse(text).map(Self).map_err(|_| {
            let detail = format!(
                "\"{text:.64}\" is not an ID. Use the form 01a2cebc-5f80-7c31-9d4e-6b0f8a27e513"
            );
            Error::new(Code::InvalidParameter, detail)
        })
    }
}

impl NamePart for Id {
    fn to_text(&self) -> String {
        self.0.to_text()
    }

    fn from_text(text: &str) -> Option<Self> {
        Uuid::from_text(text).map(Self)
    }
}
