//! Record encoding: one format byte, followed by bincode with all options set explicitly.
//!
//! Everything written to disk or sent to a peer goes through [`encode`] and [`decode`], so that
//! each record identifies its frozen layout and readers reject unknown ones. Types with a version
//! suffix define these layouts. A changed layout gets a new format number or peer protocol version,
//! and numbers are never reused. openraft's own types are never serialised, because their layout is
//! not stable.

use std::io::{self, BufWriter, Write};

use bincode::Options;
use hearthdb_model::level::LEVEL_LATEST;
use serde::{Deserialize, Serialize};

use crate::storage_error::newer_version;

/// Layout version 1, with fixed-length integers.
pub const FORMAT_V1: u8 = 1;
/// Layout version 2, with variable-length integers. Used for checkpoints.
pub const FORMAT_V2: u8 = 2;

/// Maximum size of a log entry, peer frame or stored row.
///
/// A request is at most 10 MiB, and a reply 24 MiB. A larger record indicates
/// corruption or an attack, and is rejected before memory is allocated for it.
pub const RECORD_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// The remedy for the data or the peers of an unreleased build.
pub const MIGRATION_ADVICE: &str = "Run `hearth backup save` against the old cluster, \
    then `hearth backup restore` into an empty data directory with the new version";

/// Error from encoding or decoding a record.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The input is empty and lacks even a format byte.
    #[error("{what}: empty record")]
    Empty {
        /// Name of the expected record type.
        what: &'static str,
    },
    /// The record has a format that this build does not support.
    #[error("{what}: format {found} is not supported (expected {known}); {}",
        format_advice(*.found, *.known))]
    UnknownFormat {
        /// Name of the expected record type.
        what: &'static str,
        /// The format byte that was found.
        found: u8,
        /// The newest format that this build supports.
        known: u8,
    },
    /// The record is valid, but has a feature level that this build does not support.
    #[error(
        "feature level {level} is not supported (maximum {LEVEL_LATEST}); a newer Hearth wrote it"
    )]
    NewerLevel {
        /// The level that was found.
        level: u16,
    },
    /// The bytes are corrupt, too long, or of a different record type.
    #[error("{what}: {source}")]
    Malformed {
        /// Name of the expected record type.
        what: &'static str,
        /// The underlying bincode error.
        source: bincode::Error,
    },
}

fn format_advice(found: u8, known: u8) -> String {
    if found < known {
        format!("an older Hearth wrote it. {MIGRATION_ADVICE}")
    } else {
        "a newer Hearth wrote it".to_owned()
    }
}

impl From<CodecError> for io::Error {
    fn from(error: CodecError) -> Self {
        match error {
            CodecError::NewerLevel { .. } => newer_version(error),
            _ => io::Error::new(io::ErrorKind::InvalidData, error),
        }
    }
}

fn options() -> impl Options + Copy {
    bincode::DefaultOptions::new()
        .with_fixint_encoding()
        .with_limit(RECORD_BYTES_MAX)
        .reject_trailing_bytes()
}

fn options_v2() -> impl Options + Copy {
    bincode::DefaultOptions::new()
        .with_varint_encoding()
        .with_limit(RECORD_BYTES_MAX)
        .reject_trailing_bytes()
}

/// Encodes `prefix`, followed by the format byte and `record`.
///
/// # Errors
/// Returns [`CodecError::Malformed`] if the record exceeds [`RECORD_BYTES_MAX`].
pub fn encode_with_prefix<T: Serialize>(
    prefix: &[u8],
    what: &'static str,
    record: &T,
) -> Result<Vec<u8>, CodecError> {
    encode_record(prefix, FORMAT_V1, options(), record)
        .map_err(|source| CodecError::Malformed { what, source })
}

fn encode_record<T: Serialize>(
    prefix: &[u8],
    format: u8,
    options: impl Options + Copy,
    record: &T,
) -> bincode::Result<Vec<u8>> {
    let bytes = options.serialized_size(record)?;
    // Allocate the exact size. Measuring first is cheaper than growing incrementally, and a `Vec`
    // without spare capacity converts to `Bytes` without another allocation.
    let mut out = Vec::with_capacity(prefix.len() + 1 + usize::try_from(bytes).unwrap_or(0));
    out.extend_from_slice(prefix);
    out.push(format);
    options.serialize_into(&mut out, record)?;
    Ok(out)
}

/// Encodes the format byte and `record`. See [`encode_with_prefix`].
pub fn encode<T: Serialize>(what: &'static str, record: &T) -> Result<Vec<u8>, CodecError> {
    encode_with_prefix(&[], what, record)
}

/// Decodes the output of [`encode`]. Byte slices in the record borrow from `bytes`.
///
/// # Errors
/// Returns a [`CodecError`] for any invalid input, including trailing bytes.
pub fn decode<'a, T: Deserialize<'a>>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    decode_record(what, FORMAT_V1, options(), bytes)
}

fn decode_record<'a, T: Deserialize<'a>>(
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

/// Like [`encode`], but uses layout version 2.
pub fn encode_v2<T: Serialize>(what: &'static str, record: &T) -> Result<Vec<u8>, CodecError> {
    encode_v2_with_prefix(&[], what, record)
}

/// Like [`encode_with_prefix`], but uses layout version 2.
pub fn encode_v2_with_prefix<T: Serialize>(
    prefix: &[u8],
    what: &'static str,
    record: &T,
) -> Result<Vec<u8>, CodecError> {
    encode_record(prefix, FORMAT_V2, options_v2(), record)
        .map_err(|source| CodecError::Malformed { what, source })
}

/// Appends `record` to `out` in layout version 2, without a format byte.
///
/// # Errors
/// See [`encode_with_prefix`].
pub fn append_v2<T: Serialize>(
    out: &mut Vec<u8>,
    what: &'static str,
    record: &T,
) -> Result<(), CodecError> {
    options_v2()
        .serialize_into(out, record)
        .map_err(|source| CodecError::Malformed { what, source })
}

/// Decodes the output of [`encode_v2`].
///
/// # Errors
/// See [`decode`].
pub fn decode_v2<'a, T: Deserialize<'a>>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    decode_record(what, FORMAT_V2, options_v2(), bytes)
}

/// Size of the header that [`append_frame`] writes.
pub const FRAME_HEADER_BYTES: usize = 8;

/// Appends a frame to `out`: the length and the CRC-32 of the body, both little-endian `u32`, and
/// then the body, which is `record` with variable-length integers.
///
/// The checksum includes `address`, so a frame that is read from another address is rejected. The
/// body has no format byte, because the magic of its file identifies the layout.
///
/// # Errors
/// Returns [`CodecError::Malformed`] if the body exceeds 4 GiB.
pub fn append_frame<T: Serialize>(
    out: &mut Vec<u8>,
    address: u64,
    record: &T,
) -> Result<(), CodecError> {
    let what = "frame";
    let malformed = |source| CodecError::Malformed { what, source };
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    // A limit would cost a second pass to measure the record.
    let options = options_v2().with_no_limit();
    options.serialize_into(&mut *out, record).map_err(malformed)?;
    let (header, body) = out[start..].split_at_mut(FRAME_HEADER_BYTES);
    let len = u32::try_from(body.len());
    let len = len.map_err(|_| malformed(bincode::ErrorKind::SizeLimit.into()))?;
    header[..4].copy_from_slice(&len.to_le_bytes());
    header[4..].copy_from_slice(&frame_checksum(body, address));
    Ok(())
}

/// Like [`append_frame`] at address 0, but passes the frame to `write` in pieces.
///
/// # Errors
/// Fails if the body exceeds 4 GiB, and returns the errors of `write`.
pub fn write_frame<T: Serialize>(
    record: &T,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let (mut len, mut checksum) = (0, crc32fast::Hasher::new());
    write_body(record, &mut |piece| {
        len += piece.len();
        checksum.update(piece);
        Ok(())
    })?;
    let len = u32::try_from(len)
        .map_err(|_| io::Error::other(format!("a frame of {len} bytes exceeds 4 GiB")))?;
    write([len, checksum.finalize()].map(u32::to_le_bytes).as_flattened())?;
    write_body(record, &mut write)
}

fn write_body<T: Serialize>(
    record: &T,
    write: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    const PIECE_BYTES: usize = 64 << 10;
    let mut output = BufWriter::with_capacity(PIECE_BYTES, CallbackWriter(write));
    match options_v2().with_no_limit().serialize_into(&mut output, record).map_err(|it| *it) {
        Ok(()) => output.flush(),
        Err(bincode::ErrorKind::Io(error)) => Err(error),
        Err(error) => Err(io::Error::other(error)),
    }
}

struct CallbackWriter<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for CallbackWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the total size of the frame that starts with `header`, or `None` if the header is
/// incomplete or the size exceeds [`RECORD_BYTES_MAX`].
pub fn frame_bytes(header: &[u8]) -> Option<usize> {
    let len = u32::from_le_bytes(*header.first_chunk()?);
    (u64::from(len) <= RECORD_BYTES_MAX).then_some(FRAME_HEADER_BYTES + len as usize)
}

/// Decodes the output of [`append_frame`], or returns `None` if it is corrupt.
pub fn decode_frame<'a, T: Deserialize<'a>>(frame: &'a [u8], address: u64) -> Option<T> {
    let (len, rest) = frame.split_first_chunk()?;
    let (checksum, body) = rest.split_first_chunk()?;
    if u32::from_le_bytes(*len) as usize != body.len() || *checksum != frame_checksum(body, address)
    {
        return None;
    }
    options_v2().with_no_limit().deserialize(body).ok()
}

/// Decodes the first fields of a frame's record without verifying them, to salvage a corrupt frame.
pub fn decode_frame_unverified<'a, T: Deserialize<'a>>(frame: &'a [u8]) -> Option<T> {
    let body = frame.get(FRAME_HEADER_BYTES..)?;
    options_v2().allow_trailing_bytes().deserialize(body).ok()
}

fn frame_checksum(body: &[u8], address: u64) -> [u8; 4] {
    let [a, b, c, d, ..] = address.to_le_bytes();
    let mut checksum = crc32fast::Hasher::new_with_initial(u32::from_le_bytes([a, b, c, d]));
    checksum.update(body);
    checksum.finalize().to_le_bytes()
}
