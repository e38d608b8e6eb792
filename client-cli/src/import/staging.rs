//! Holds the checked keys of an import in a temporary file. Only their names stay in memory.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hearth_client::limits::{
    CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, RESERVED_PREFIX, TTL_MS_MAX, VALUE_BYTES_MAX,
};
use serde::{Deserialize, Serialize};

use super::report::Place;
use crate::support::import::{quote, staging_error};

/// The server's maximum TTL.
const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);
const BUFFER_BYTES: usize = 64 << 10;

/// A key to write.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StagedKey {
    pub(crate) place: Place,
    pub(crate) key: String,
    pub(crate) value: Bytes,
    pub(crate) content_type: Option<String>,
    pub(crate) expires_at: Option<SystemTime>,
}

/// The keys that have passed their checks so far.
pub(crate) struct Staging {
    keys: HashSet<String>,
    /// The file, or its first error, which is not the fault of a row.
    file: io::Result<BufWriter<File>>,
}

/// An input that has passed all checks.
#[derive(Debug)]
pub(crate) struct Staged {
    /// Number of keys in `file`.
    pub(crate) keys: u64,
    /// It has no name, so it cannot outlive the process.
    file: File,
}

impl Staging {
    pub(crate) fn new() -> Result<Self, String> {
        let file = tempfile::tempfile().map_err(staging_error)?;
        Ok(Self { keys: HashSet::new(), file: Ok(BufWriter::with_capacity(BUFFER_BYTES, file)) })
    }

    /// Adds a key, or fails with the end of a sentence about it.
    pub(crate) fn push(&mut self, mut key: StagedKey) -> Result<(), String> {
        if let Some(problem) = find_problem(&key) {
            return Err(problem);
        }
        // Serde cannot write an earlier time, and all have expired alike.
        key.expires_at = key.expires_at.map(|deadline| deadline.max(UNIX_EPOCH));
        if let Ok(file) = &mut self.file
            && let Err(error) = bincode::serialize_into(file, &key)
        {
            self.file = Err(io::Error::other(error));
        }
        match self.keys.insert(key.key) {
            true => Ok(()),
            false => Err("appears more than once. Keep one of its rows".to_owned()),
        }
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.keys.contains(key)
    }

    pub(crate) fn finish(self) -> Result<Staged, String> {
        let mut file = self.file.map_err(staging_error)?;
        file.flush().map_err(staging_error)?;
        Ok(Staged { keys: self.keys.len() as u64, file: file.into_parts().0 })
    }
}

impl Staged {
    /// Returns the keys in the order of the input.
    pub(crate) fn read(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<StagedKey, String>>, String> {
        self.file.rewind().map_err(staging_error)?;
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, &self.file);
        Ok((0..self.keys).map(move |_| {
            let key = bincode::deserialize_from(&mut reader);
            key.map_err(|error| staging_error(io::Error::other(error)))
        }))
    }
}

/// Returns the reason why a key cannot be imported, as the end of a sentence about the key.
fn find_problem(staged: &StagedKey) -> Option<String> {
    let key = staged.key.as_bytes();
    let content_type = staged.content_type.as_deref().unwrap_or_default();
    Some(if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        let bytes = key.len();
        format!("has {bytes} bytes, but must have 1 to {KEY_BYTES_MAX}. Rename or remove it")
    } else if key.starts_with(RESERVED_PREFIX) || RESERVED_PREFIX.starts_with(key) {
        "is reserved for internal use. Rename or remove it".to_owned()
    } else if staged.value.len() > VALUE_BYTES_MAX {
        let bytes = staged.value.len();
        format!("has a value of {bytes} bytes; the maximum is {VALUE_BYTES_MAX}. Remove the key")
    } else if content_type.len() > CONTENT_TYPE_BYTES_MAX
        || !content_type.bytes().all(|byte| matches!(byte, b' '..=b'~'))
    {
        format!(
            "has the content type {}. Use at most {CONTENT_TYPE_BYTES_MAX} printable ASCII \
             characters",
            quote(content_type)
        )
    } else if staged.expires_at.is_some_and(|deadline| deadline > SystemTime::now() + TTL_MAX) {
        "expires in more than 100 years. Remove `expires_at`".to_owned()
    } else {
        return None;
    })
}
