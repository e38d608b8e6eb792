//! The first phase of an import: checks the whole input, and stages the keys in a temporary file.
//! Only the keys, not the values, are held in memory.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::time::{Duration, SystemTime};

use hearth_client::limits::{
    CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, RESERVED_PREFIX, TTL_MS_MAX, VALUE_BYTES_MAX,
};
use serde_json::Deserializer;

use super::lines;
use crate::data::export_format::{Entry, Line};
use crate::support::import::{Input, quote, staging_error};

/// The server's maximum TTL.
const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);

/// The keys that have passed their checks so far.
pub(crate) struct Staging {
    keys: HashSet<Box<str>>,
    file: BufWriter<File>,
}

/// An input that has passed all checks.
#[derive(Debug)]
pub(crate) struct Staged {
    /// Number of keys in `file`.
    pub(crate) keys: u64,
    /// Number of keys that were skipped because they are attached to a session.
    pub(super) session_keys: u64,
    /// One numbered [`Line`] per key. The file has no name, so it cannot outlive the process.
    file: File,
}

impl Staging {
    pub(crate) fn new() -> Result<Self, String> {
        let file = BufWriter::new(tempfile::tempfile().map_err(staging_error)?);
        Ok(Self { keys: HashSet::new(), file })
    }

    /// Returns the reason why `entry` cannot be imported, as the end of a sentence about its key.
    pub(crate) fn check(&self, entry: &Entry) -> Result<(), String> {
        if self.keys.contains(entry.key.as_str()) {
            return Err("appears more than once. Keep one of its entries".to_owned());
        }
        find_problem(entry).map_or(Ok(()), Err)
    }

    /// Adds an entry that has passed [`Staging::check`].
    pub(crate) fn push(&mut self, line: u64, entry: Entry) -> Result<(), String> {
        self.keys.insert(entry.key.as_str().into());
        serde_json::to_writer(&mut self.file, &(line, Line::new(entry)))
            .map_err(|error| staging_error(error.into()))
    }

    pub(crate) fn finish(mut self) -> Result<Staged, String> {
        self.file.flush().map_err(staging_error)?;
        Ok(Staged { keys: self.keys.len() as u64, session_keys: 0, file: self.file.into_parts().0 })
    }
}

impl Staged {
    /// Reads all of `input`. The error describes the first problem and its position.
    pub(super) fn read(input: Input, skip_session_keys: bool) -> Result<Self, String> {
        reject_foreign_format(&input.head)?;
        let mut staging = Staging::new()?;
        let mut session_keys = 0;
        let on_entry = |number: u64, entry: Entry| {
            input.position.end_entry();
            if entry.has_session && skip_session_keys {
                session_keys += 1;
                return Ok(());
            }
            let checked = staging.check(&entry);
            checked.map_err(|problem| format!("the key {} {problem}", quote(&entry.key)))?;
            staging.push(number, entry)
        };
        lines::read(input.reader, on_entry)?;
        Ok(Self { session_keys, ..staging.finish()? })
    }

    /// Returns the keys in input order, with their line numbers.
    pub(crate) fn entries(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<(u64, Entry), String>>, String> {
        self.file.rewind().map_err(staging_error)?;
        let lines =
            Deserializer::from_reader(BufReader::new(&self.file)).into_iter::<(u64, Line)>();
        Ok(lines.map(|line| {
            let (number, line) = line.map_err(|error| staging_error(error.into()))?;
            Ok((number, line.into_entry()?))
        }))
    }
}

/// Names the remedy if `head` is the start of an export from etcd or Consul.
fn reject_foreign_format(head: &[u8]) -> Result<(), &'static str> {
    let first_field = head.split(|byte| *byte == b'"').nth(1).unwrap_or_default();
    if head.trim_ascii_start().starts_with(b"[") {
        Err("the input is an array, not JSON lines. Convert the output of `consul kv export` with \
            `jq -c '.[] | {key, value_base64: .value}'`")
    } else if first_field == b"header" || first_field == b"kvs" {
        Err("the output of etcdctl cannot be imported. Restore an etcd snapshot with \
            `hearth backup restore`")
    } else {
        Ok(())
    }
}

/// Returns the reason why a key cannot be imported, as the end of a sentence about the key.
fn find_problem(entry: &Entry) -> Option<String> {
    let key = entry.key.as_bytes();
    let content_type = entry.content_type.as_deref().unwrap_or_default();
    Some(if entry.has_session {
        "is attached to a session or lease, and would become permanent. Pass --skip-session-keys \
         to import only the other keys"
            .to_owned()
    } else if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        let bytes = key.len();
        format!("has {bytes} bytes, but must have 1 to {KEY_BYTES_MAX}. Rename or remove it")
    } else if key.starts_with(RESERVED_PREFIX) || RESERVED_PREFIX.starts_with(key) {
        "is reserved for internal use. Rename or remove it".to_owned()
    } else if entry.value.len() > VALUE_BYTES_MAX {
        let bytes = entry.value.len();
        format!("has a value of {bytes} bytes; the maximum is {VALUE_BYTES_MAX}. Remove the key")
    } else if content_type.len() > CONTENT_TYPE_BYTES_MAX
        || !content_type.bytes().all(|byte| matches!(byte, b' '..=b'~'))
    {
        format!(
            "has the content type {}. Use at most {CONTENT_TYPE_BYTES_MAX} printable ASCII \
             characters",
            quote(content_type)
        )
    } else if entry.expires_at > Some(SystemTime::now() + TTL_MAX) {
        "expires in more than 100 years. Remove `expires_at`".to_owned()
    } else {
        return None;
    })
}
