//! How records become bytes: one format byte, then bincode with every option spelled out.
//!
//! Everything that is written to disk or sent to a peer goes through [`encode`] and [`decode`], so
//! that a record says which frozen layout it has and a reader refuses what it does not know. Types
//! with a version suffix are those layouts. A changed layout gets a new format number or peer protocol
//! version, and a number is never reused. openraft's own types are never serialised, since their layout is
//! promised to nobody.

use bincode::Options;
use serde::{Deserialize, Serialize};

/// Layout version 1: integers have a fixed length.
pub(crate) const FORMAT_V1: u8 = 1;
/// Layout version 2, of the state at rest: integers take as few bytes as they need.
pub(crate) const FORMAT_V2: u8 = 2;

/// Bytes that one log entry, peer frame or stored row may have at most.
///
/// A value has at most 1 MiB; a transaction carries several. Anything above this bound is damage or
/// an attack, and is refused before memory is reserved for it.
pub const RECORD_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// The remedy in every error about data or peers that are too old for this build.
pub(crate) const MIGRATION_ADVICE: &str = "Run `hearth backup save` against the old cluster, then `hearth backup restore` into an empty data directory with the new version";

/// Why bytes could not become a record, or a record bytes.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// There is not even a format byte.
    #[error("{what}: empty record")]
    Empty {
        /// Which record was expected.
        what: &'static str,
    },
    /// The record has a format that this build does not support.
    #[error("{what}: format {found} is not supported (expected {known}); {}", format_advice(*.found, *.known))]
    UnknownFormat {
        /// Which record was expected.
        what: &'static str,
        /// The format byte that was found.
        found: u8,
        /// The newest that this version knows.
        known: u8,
    },
    /// The bytes are damaged, too long, or not this record.
    #[error("{what}: {source}")]
    Malformed {
        /// Which record was expected.
        what: &'static str,
        /// What bincode says.
        source: bincode::Error,
    },
}

fn format_advice(found: u8, known: u8) -> String {
    match found < known {
        true => format!("an older Hearth wrote it. {MIGRATION_ADVICE}"),
        false => "a newer Hearth wrote it".to_owned(),
    }
}

impl From<CodecError> for std::io::Error {
    fn from(error: CodecError) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

fn options() -> impl Options + Copy {
    bincode::DefaultOptions::new().with_fixint_encoding().with_limit(RECORD_BYTES_MAX).reject_trailing_bytes()
}

fn options_v2() -> impl Options + Copy {
    bincode::DefaultOptions::new().with_varint_encoding().with_limit(RECORD_BYTES_MAX).reject_trailing_bytes()
}

/// `head`, the format byte and `record`.
///
/// # Errors
/// [`CodecError::Malformed`] when the record is longer than [`RECORD_BYTES_MAX`].
pub(crate) fn encode_behind<T: Serialize>(
    head: &[u8],
    what: &'static str,
    record: &T,
) -> Result<Vec<u8>, CodecError> {
    write(head, FORMAT_V1, options(), record).map_err(|source| CodecError::Malformed { what, source })
}

fn write<T: Serialize>(
    head: &[u8],
    format: u8,
    options: impl Options + Copy,
    record: &T,
) -> bincode::Result<Vec<u8>> {
    let bytes = options.serialized_size(record)?;
    // As much as is needed: growing a step at a time costs more than to count first, and what has no room left
    // over becomes `Bytes` without another allocation.
    let mut out = Vec::with_capacity(head.len() + 1 + usize::try_from(bytes).unwrap_or(0));
    out.extend_from_slice(head);
    out.push(format);
    options.serialize_into(&mut out, record)?;
    Ok(out)
}

/// [`encode_behind`] nothing.
pub(crate) fn encode<T: Serialize>(what: &'static str, record: &T) -> Result<Vec<u8>, CodecError> {
    encode_behind(&[], what, record)
}

/// Reads back what [`encode`] wrote; byte slices inside the record borrow from `bytes`.
///
/// # Errors
/// Any [`CodecError`]: nothing is guessed and trailing bytes are refused.
pub(crate) fn decode<'a, T: Deserialize<'a>>(what: &'static str, bytes: &'a [u8]) -> Result<T, CodecError> {
    read(what, FORMAT_V1, options(), bytes)
}

fn read<'a, T: Deserialize<'a>>(
    what: &'static str,
    known: u8,
    options: impl Options,
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    let (&found, body) = bytes.split_first().ok_or(CodecError::Empty { what })?;
    if found != known {
        return Err(CodecError::UnknownFormat { what, found, known });
    }
    options.deserialize(body).map_err(|source| CodecError::Malformed { what, source })
}

/// [`encode`] in layout version 2.
pub(crate) fn encode_v2<T: Serialize>(what: &'static str, record: &T) -> Result<Vec<u8>, CodecError> {
    write(&[], FORMAT_V2, options_v2(), record).map_err(|source| CodecError::Malformed { what, source })
}

/// Reads back what [`encode_v2`] wrote.
///
/// # Errors
/// As [`decode`].
pub(crate) fn decode_v2<'a, T: Deserialize<'a>>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    read(what, FORMAT_V2, options_v2(), bytes)
}

#[cfg(test)]
mod tests {
    use crate::consensus::ids::{LogIdV1, VoteV1};

    use super::*;

    /// What version 1 wrote stays readable: these bytes are frozen.
    #[test]
    fn golden_bytes() {
        let log_id = LogIdV1 { term: 3, index: 258 };
        assert_eq!(encode("log id", &log_id).unwrap(), [1, 3, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);

        let vote = VoteV1 { term: 2, node_id: 1, committed: true };
        assert_eq!(encode("vote", &vote).unwrap(), [1, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1]);

        let compact = encode_v2("log id", &log_id).unwrap();
        assert_eq!(compact, [2, 3, 251, 2, 1]);
        assert_eq!(decode_v2::<LogIdV1>("log id", &compact).unwrap(), log_id);
    }

    #[test]
    fn refuses_what_it_does_not_know() {
        let cases: [(&[u8], &str); 4] = [
            (&[], "log id: empty record"),
            (&[9, 0], "log id: format 9 is not supported (expected 1)"),
            (&[1, 0], "log id: io error: unexpected end of file"),
            (&[1; 18], "log id: Slice had bytes remaining"),
        ];
        for (bytes, message) in cases {
            let error = decode::<LogIdV1>("log id", bytes).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
        let cases: [(&[u8], &str); 6] = [
            (&[], "log id: empty record"),
            (&[0], "log id: format 0 is not supported (expected 2)"),
            (&[3, 0], "log id: format 3 is not supported (expected 2); a newer Hearth"),
            (&[1, 3, 2], "log id: format 1 is not supported (expected 2); an older Hearth"),
            (&[2, 3], "log id: io error: unexpected end of file"),
            (&[2, 3, 2, 2], "log id: Slice had bytes remaining"),
        ];
        for (bytes, message) in cases {
            let error = decode_v2::<LogIdV1>("log id", bytes).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
    }
}
