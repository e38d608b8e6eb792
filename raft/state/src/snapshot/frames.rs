//! Framing for files and streams: a `u32` length and a `u32` CRC-32, both little-endian, followed
//! by the body.

use std::io::{self, Read, Write};

use hearthdb_io::codec::RECORD_BYTES_MAX;
use hearthdb_io::storage_error::corruption;

/// Writes one frame and returns its checksum.
pub fn write(out: &mut impl Write, body: &[u8]) -> io::Result<u32> {
    let len = u32::try_from(body.len()).map_err(|_| corruption_error(0, "record exceeds 4 GiB"))?;
    let checksum = crc32fast::hash(body);
    out.write_all(&len.to_le_bytes())?;
    out.write_all(&checksum.to_le_bytes())?;
    out.write_all(body)?;
    Ok(checksum)
}

/// Returns the encoded size of the frame for `body`, in bytes.
pub(crate) fn encoded_len(body: &[u8]) -> u64 {
    8 + body.len() as u64
}

/// Reads the body of the frame at `offset`, replacing the contents of `body`. Returns the
/// frame's checksum.
///
/// # Errors
/// Reports corruption with the offset if the frame is corrupt, too long or truncated.
pub fn read(input: &mut impl Read, offset: u64, body: &mut Vec<u8>) -> io::Result<u32> {
    let mut header = [0; 8];
    input.read_exact(&mut header).map_err(|error| map_eof(offset, error))?;
    let [l0, l1, l2, l3, c0, c1, c2, c3] = header;
    let len = u32::from_le_bytes([l0, l1, l2, l3]);
    if u64::from(len) > RECORD_BYTES_MAX {
        return Err(corruption_error(
            offset,
            format!("record length of {len} bytes exceeds the maximum of {RECORD_BYTES_MAX} bytes"),
        ));
    }
    body.resize(len as usize, 0);
    input.read_exact(body).map_err(|error| map_eof(offset, error))?;
    let checksum = u32::from_le_bytes([c0, c1, c2, c3]);
    if crc32fast::hash(body) != checksum {
        return Err(corruption_error(offset, "checksum does not match"));
    }
    Ok(checksum)
}

/// Converts an unexpected EOF at `offset` into a corruption error. Other errors are returned
/// unchanged.
pub(crate) fn map_eof(offset: u64, error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => corruption_error(offset, "unexpected end of data"),
        _ => error,
    }
}

/// Returns an error that reports corruption at `offset`.
pub fn corruption_error(offset: u64, reason: impl std::fmt::Display) -> io::Error {
    corruption(format!("offset {offset}: {reason}"))
}
