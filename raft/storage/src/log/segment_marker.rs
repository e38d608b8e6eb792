//! The marker file, stored next to the log directory, that identifies the newest segment. Without
//! it, a log that lost its newest segment would merely look shorter.

use std::io;
use std::path::{Path, PathBuf};

use hearthdb_io::storage_error::corrupt_file;

use crate::disk::marker;
use crate::log::entries::Position;

/// Magic bytes and format version. Version 1 belonged to a different log layout.
const MAGIC: &[u8; 8] = b"HEARTHN\x02";

/// The contents of the marker file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentMarker {
    pub(super) segment: u32,
    /// Offset up to which the segment is known to be durable.
    pub(super) durable_end: u64,
}

impl SegmentMarker {
    /// Marks the frame that ends at `end` as durable. Release 0.3.0 stores `end` itself, so a marker
    /// that reaches the end in the metadata shows that it has opened the log since.
    pub(super) fn new(segment: u32, end: u64) -> Self {
        Self { segment, durable_end: end - 1 }
    }

    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        let Some([segment, durable_end]) = marker::read(path, MAGIC)? else {
            return Ok(None);
        };
        let segment = u32::try_from(segment).map_err(|error| corrupt_file(path, error))?;
        Ok(Some(Self { segment, durable_end }))
    }

    pub(super) fn position(self) -> Position {
        Position { segment: self.segment, offset: self.durable_end }
    }

    /// Writes the marker durably. Blocks on disk I/O.
    pub(super) fn write(self, path: &Path) -> io::Result<()> {
        marker::write(path, MAGIC, [u64::from(self.segment), self.durable_end])
    }
}

pub(super) fn path(dir: &Path) -> PathBuf {
    let mut path = dir.as_os_str().to_owned();
    path.push("-newest");
    path.into()
}
