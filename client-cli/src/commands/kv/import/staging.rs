//! The first phase of an import: detects the format, checks the whole input, and stages the keys in
//! a temporary file. Only the keys, not the values, are held in memory.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::time::{Duration, SystemTime};

use hearth_client::limits::{
    CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, RESERVED_PREFIX, TTL_MS_MAX, VALUE_BYTES_MAX,
};
use serde_json::Deserializer;

use super::{consul, etcd, json, lines};
use crate::commands::kv::export_format::{Entry, Line};
use crate::support::import::{Input, quote};

/// The server's maximum TTL.
const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);

/// Options that accept input which is otherwise rejected.
#[derive(Debug, Default, clap::Args)]
pub struct InputArgs {
    /// Skip keys that are attached to a session or an etcd lease, instead of failing
    #[arg(long)]
    pub skip_session_keys: bool,
    /// Accept etcd output in which every value is empty, although `etcdctl get --keys-only` looks
    /// the same
    #[arg(long)]
    pub allow_empty_values: bool,
}

/// The program that wrote the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Hearth,
    Etcd,
    Consul,
}

impl Source {
    /// Chooses the parser. Each parser rejects the fields of the other formats, so a wrong choice
    /// causes an error, never a wrong value.
    fn detect(head: &[u8]) -> Self {
        let first_field = head.split(|byte| *byte == b'"').nth(1).unwrap_or_default();
        if head.trim_ascii_start().starts_with(b"[") {
            Self::Consul
        } else if etcd::FIELDS.iter().any(|name| name.as_bytes() == first_field) {
            Self::Etcd
        } else {
            Self::Hearth
        }
    }
}

/// An input that has passed all checks.
#[derive(Debug)]
pub(super) struct Staged {
    pub(super) source: Source,
    /// Number of keys in `file`.
    pub(super) keys: u64,
    /// Number of keys that were skipped because they are attached to a session.
    pub(super) session_keys: u64,
    /// One [`Line`] per key. The file has no name, so it cannot outlive the process.
    file: File,
}

impl Staged {
    /// Reads all of `input`. The error describes the first problem and its position.
    pub(super) fn read(input: Input, args: &InputArgs) -> Result<Self, String> {
        let source = Source::detect(&input.head);
        let mut file = BufWriter::new(tempfile::tempfile().map_err(staging_error)?);
        let (mut keys, mut session_keys, mut has_values) = (HashSet::new(), 0, false);
        let mut on_entry = |entry: Entry| {
            input.position.end_entry();
            has_values |= !entry.value.is_empty();
            if entry.has_session && args.skip_session_keys {
                session_keys += 1;
                return Ok(());
            }
            let problem = if keys.insert(Box::<str>::from(entry.key.as_str())) {
                find_problem(&entry)
            } else {
                Some("appears more than once. Keep one of its entries".to_owned())
            };
            if let Some(problem) = problem {
                return Err(format!("the key {} {problem}", quote(&entry.key)));
            }
            serde_json::to_writer(&mut file, &Line::new(entry))
                .map_err(|error| staging_error(error.into()))
        };
        let mut parser = Deserializer::from_reader(input.reader);
        match source {
            Source::Hearth => lines::read(&mut parser, &mut on_entry),
            Source::Etcd => etcd::read(&mut parser, &mut on_entry),
            Source::Consul => consul::read(&mut parser, &mut on_entry),
        }
        .and_then(|()| parser.end())
        .map_err(|error| json::describe(&error))?;
        if source == Source::Etcd && !keys.is_empty() && !has_values && !args.allow_empty_values {
            return Err("no key has a value. Run `etcdctl get` without --keys-only, or pass \
                --allow-empty-values if all values are empty"
                .to_owned());
        }
        file.flush().and_then(|()| file.rewind()).map_err(staging_error)?;
        Ok(Self { source, keys: keys.len() as u64, session_keys, file: file.into_parts().0 })
    }

    /// Returns the keys in input order.
    pub(super) fn into_entries(self) -> impl Iterator<Item = Result<Entry, String>> {
        let lines = Deserializer::from_reader(BufReader::new(self.file)).into_iter::<Line>();
        lines.map(|line| line.map_err(|error| staging_error(error.into()))?.into_entry())
    }
}

fn staging_error(error: io::Error) -> String {
    format!("cannot use a temporary file: {error}. Set TMPDIR to a directory with free space")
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
