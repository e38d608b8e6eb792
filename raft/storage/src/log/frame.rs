//! The on-disk layout of log records. Records are grouped into frames, and each sector of a frame
//! is tagged to show that it was written.
//!
//! A *frame* is the unit of one write and one fdatasync. At most one frame is in flight to the
//! disk, so a crash can leave only the last frame incomplete. A disk writes 512-byte sectors
//! atomically, but in any order. The preallocated space after the last frame contains only zeros.
//!
//! ```text
//! byte 0        format byte, 1
//! byte 1..8     frame number, counted from the first frame of the log
//! byte 8..12    length from the start of the frame to the end of its last record
//! byte 12..16   CRC-32 of the preceding bytes, seeded with the file's salt
//! byte 16..     records, with the tag byte 0xa7 inserted at the start of each sector
//! ```
//!
//! Numbers are little-endian. A frame starts at a multiple of 16 bytes, so that its header fits in
//! one sector, and the padding before it is zeros. The tag or the format byte ensures that the
//! frame's first byte in each sector is nonzero. This distinguishes a *torn* frame, which a crash
//! interrupted, from a *corrupt* one, regardless of the values that it contains: in a torn frame,
//! entire sectors are missing and read as zeros. The idea of checking for such sectors comes from
//! etcd (`server/storage/wal`, `isTornEntry`), which cannot distinguish them from values that
//! consist of zeros.
//!
//! Each file has a random salt, so that neither blocks from another file nor a value crafted to
//! look like a frame are mistaken for one.

use std::io;

use hearthdb_io::codec::FORMAT_V1;

/// Size of an atomic disk write, in bytes. Disks with 4 KiB sectors also provide this guarantee.
pub(super) const SECTOR_BYTES: u64 = SECTOR_LEN as u64;
pub(super) const SECTOR_LEN: usize = 512;
pub(super) const HEADER_BYTES: usize = 16;
/// Tag byte at the start of each sector within a frame.
pub(super) const TAG: u8 = 0xa7;
const ALIGN_BYTES: u64 = 16;

/// Returns the first offset at or after `offset` at which a frame may start.
pub(super) fn align_up(offset: u64) -> u64 {
    offset.next_multiple_of(ALIGN_BYTES)
}

/// Returns the number of bytes from `offset` to the end of its sector.
fn sector_remaining(offset: u64) -> u64 {
    SECTOR_BYTES - offset % SECTOR_BYTES
}

/// Returns the end offset of `len` bytes of record data that start at `offset`, accounting for
/// sector tags.
pub(super) fn end_offset(offset: u64, len: u64) -> u64 {
    let skip_tag = |offset: u64| {
        if offset.is_multiple_of(SECTOR_BYTES) { offset + 1 } else { offset }
    };
    if len == 0 {
        return offset;
    }
    let start = skip_tag(offset);
    let first = sector_remaining(start);
    if len <= first {
        return start + len;
    }
    let rest = len - first;
    let full_sectors = (rest - 1) / (SECTOR_BYTES - 1);
    start + first + full_sectors * SECTOR_BYTES + 1 + (rest - full_sectors * (SECTOR_BYTES - 1))
}

/// Appends the record data in `bytes`, which were read at the file offset `offset`, to `out`
/// without the sector tags.
///
/// # Errors
/// Returns the offset of the first sector with an invalid tag.
pub(super) fn strip_tags(offset: u64, mut bytes: &[u8], out: &mut Vec<u8>) -> Result<(), u64> {
    let mut offset = offset;
    while !bytes.is_empty() {
        if offset.is_multiple_of(SECTOR_BYTES) {
            let (tag, rest) = (bytes[0], &bytes[1..]);
            if tag != TAG {
                return Err(offset);
            }
            (offset, bytes) = (offset + 1, rest);
        }
        let len = bytes.len().min(usize::try_from(sector_remaining(offset)).unwrap_or(usize::MAX));
        let (chunk, rest) = bytes.split_at(len);
        out.extend_from_slice(chunk);
        (offset, bytes) = (offset + len as u64, rest);
    }
    Ok(())
}

/// Removes the sector tags, even corrupt ones, from `bytes`, which were read at `offset`.
pub(super) fn remove_tags_unchecked(offset: u64, bytes: &mut Vec<u8>) {
    let mut offsets = offset..;
    bytes.retain(|_| offsets.next().is_some_and(|at| !at.is_multiple_of(SECTOR_BYTES)));
}

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// Sequence number of the frame in the log, less than 2^56.
    pub(super) number: u64,
    /// Length from the start of the frame to the end of its last record, in bytes.
    pub(super) extent_bytes: u32,
}

impl Header {
    pub(super) fn encode(self, salt: u32) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&(self.number << 8 | u64::from(FORMAT_V1)).to_le_bytes());
        bytes[8..12].copy_from_slice(&self.extent_bytes.to_le_bytes());
        let checksum = checksum(salt, &bytes[..12]);
        bytes[12..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes a header, or returns `None` if `bytes` is not a valid header for a file with this
    /// salt.
    pub(super) fn decode(bytes: &[u8; HEADER_BYTES], salt: u32) -> Option<Self> {
        let [format, n0, n1, n2, n3, n4, n5, n6, e0, e1, e2, e3, c0, c1, c2, c3] = *bytes;
        let is_valid = format == FORMAT_V1
            && u32::from_le_bytes([c0, c1, c2, c3]) == checksum(salt, &bytes[..12]);
        is_valid.then(|| Self {
            number: u64::from_le_bytes([n0, n1, n2, n3, n4, n5, n6, 0]),
            extent_bytes: u32::from_le_bytes([e0, e1, e2, e3]),
        })
    }
}

fn checksum(salt: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    hasher.update(bytes);
    hasher.finalize()
}

/// A frame that is being filled with records.
#[derive(Debug)]
pub(super) struct Frame {
    /// File offset at which `bytes` will be written.
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
    /// Offset of the header within `bytes`.
    header_offset: usize,
}

impl Frame {
    /// Starts a frame at `offset`, reusing `buffer`. A non-empty `preamble`, such as the file
    /// header, is written before the frame.
    pub(super) fn new(offset: u64, preamble: &[u8], mut buffer: Vec<u8>) -> Self {
        buffer.clear();
        buffer.extend_from_slice(preamble);
        buffer.resize(preamble.len() + HEADER_BYTES, 0);
        Self { offset, bytes: buffer, header_offset: preamble.len() }
    }

    /// Returns the file offset at which the next record will start.
    pub(super) fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    /// Appends part of a record, inserting sector tags as needed.
    pub(super) fn append(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let end = self.end();
            if end.is_multiple_of(SECTOR_BYTES) {
                self.bytes.push(TAG);
                continue;
            }
            let len = data.len().min(usize::try_from(sector_remaining(end)).unwrap_or(usize::MAX));
            let (chunk, rest) = data.split_at(len);
            self.bytes.extend_from_slice(chunk);
            data = rest;
        }
    }

    /// Writes the header. Nothing may be appended afterwards.
    ///
    /// # Errors
    /// Fails if the frame is longer than 4 GiB.
    pub(super) fn seal(&mut self, number: u64, salt: u32) -> io::Result<()> {
        let extent_bytes = u32::try_from(self.bytes.len() - self.header_offset)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "log: frame exceeds 4 GiB"))?;
        let header = Header { number, extent_bytes }.encode(salt);
        self.bytes[self.header_offset..self.header_offset + HEADER_BYTES].copy_from_slice(&header);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let header = Header { number: 0x0102, extent_bytes: 0x0304 };
        let bytes = header.encode(7);
        assert_eq!(bytes[..12], [1, 2, 1, 0, 0, 0, 0, 0, 4, 3, 0, 0]);
        assert_eq!(bytes[12..], checksum(7, &bytes[..12]).to_le_bytes());
        assert_eq!(Header::decode(&bytes, 7), Some(header));
        assert_eq!(Header::decode(&bytes, 8), None);
        assert_eq!(
            crc32fast::hash(b"ab"),
            checksum(crc32fast::hash(b"a"), b"b"),
            "the salt acts as the checksum of preceding data"
        );
    }

    /// Covers lengths around the sector size, starting at every aligned offset within a sector.
    #[test]
    fn round_trips_data_and_tags_each_sector() {
        let data: Vec<u8> =
            (0..3000u32).map(|offset| u8::try_from(offset % 251).unwrap()).collect();
        for start in (0..SECTOR_BYTES).step_by(16) {
            for len in [0, 1, 15, 16, 480, 495, 496, 497, 511, 512, 513, 1022, 1023, 1024, 3000] {
                let mut frame = Frame::new(start, &[], Vec::new());
                let offset = frame.end();
                for chunk in data[..len].chunks(97) {
                    frame.append(chunk);
                }
                let end = frame.end();
                assert_eq!(end, end_offset(offset, len as u64), "{len} bytes at {offset}");
                let mut out = Vec::new();
                strip_tags(offset, &frame.bytes[HEADER_BYTES..], &mut out).unwrap();
                assert_eq!(out, data[..len]);
                for sector in (offset.next_multiple_of(SECTOR_BYTES)..end).step_by(512) {
                    assert_eq!(frame.bytes[usize::try_from(sector - start).unwrap()], TAG);
                }
            }
        }
        assert_eq!(strip_tags(510, &[1, 2, 3], &mut Vec::new()), Err(512));
    }
}
