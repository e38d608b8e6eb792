//! Records outside the log what the log holds: its last entry, its length and the vote. Without
//! this, a log that lost its end would look like one whose last write was torn.
//!
//! There are two copies, `log-metadata` beside the log directory and `.metadata` inside it. Each
//! fits in one sector and is overwritten in place.
//!
//! | Event | Written | Synced |
//! |---|---|---|
//! | A group is durable, but not yet acknowledged | first copy | no |
//! | Every second, if anything has changed | both | in the background |
//! | A vote for a new term | both | in parallel with the log |
//! | The log is opened or closed, or starts a segment | both | at once |
//!
//! The term is therefore always current, and an append costs no additional sync. The position is
//! exact unless the kernel lost its page cache or the first copy is damaged; see [`Freshness`].

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearthdb_io::storage_error::with_path;
use hearthdb_io::{codec, fs, sys};
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::disk::files::sync_directory;
use crate::log::entries::Position;
use crate::log::frame::SECTOR_LEN;
use crate::log::segment::{Segment, write_exact};

const MAGIC: &[u8; 8] = b"HEARTHD\x01";

/// Number of segments whose salts are recorded. A checkpoint normally covers the older ones.
const SALTS: usize = 16;

/// The condition under which a copy includes everything that the node has acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Freshness {
    /// None: the position is only a lower bound.
    #[default]
    Periodic,
    /// The kernel still has this boot ID, and so has not lost unsynced writes.
    DuringBoot(u64),
    /// Always, because the log was closed.
    Closed,
}

/// The contents of each copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogMetadataV1 {
    /// Incremented by each update, to identify the newer copy.
    sequence: u64,
    pub(super) freshness: Freshness,
    pub(super) vote: Option<VoteV1>,
    /// The last durable entry.
    pub(super) last: Option<LogIdV1>,
    /// The last entry that the node may have acknowledged, for as long as the log ends before it.
    pub(super) lost: Option<LogIdV1>,
    /// The end of the last durable frame.
    pub(super) end: Position,
    /// The size of that frame's file, including preallocated zeros.
    pub(super) file_len: u64,
    salts: [u32; SALTS],
}

impl LogMetadataV1 {
    /// Reads the newer intact copy for the log in `dir`. Release 0.3.0 and earlier wrote none.
    ///
    /// # Errors
    /// Fails if a copy exists but cannot be read.
    pub(super) fn read(dir: &Path) -> io::Result<Option<Self>> {
        let mut newest: Option<Self> = None;
        for path in paths(dir) {
            let bytes = match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(|error| with_path(&path, &error))?,
            };
            match Self::decode(&bytes) {
                Some(copy) if newest.as_ref().is_some_and(|it| it.sequence >= copy.sequence) => {}
                Some(copy) => newest = Some(copy),
                None => tracing::warn!(file = %path.display(), "ignoring corrupt log metadata"),
            }
        }
        Ok(newest)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let frame = bytes.strip_prefix(MAGIC)?;
        codec::decode_frame(frame.get(..codec::frame_bytes(frame)?)?, 0)
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(SECTOR_LEN);
        bytes.extend_from_slice(MAGIC);
        codec::append_frame(&mut bytes, 0, self)?;
        assert!(bytes.len() <= SECTOR_LEN, "the log metadata must be written atomically");
        bytes.resize(SECTOR_LEN, 0);
        Ok(bytes)
    }

    /// Returns whether the node has acknowledged nothing after `end`.
    pub(super) fn is_exact(&self) -> bool {
        match self.freshness {
            Freshness::Periodic => false,
            Freshness::DuringBoot(id) => sys::boot_id() == Some(id),
            Freshness::Closed => true,
        }
    }

    /// Returns the salt of a recent segment, which is needed to read it without its header.
    pub(super) fn salt(&self, segment: u32) -> u32 {
        self.salts[segment as usize % SALTS]
    }

    /// Records that the log is durable up to the end of `segment`, and ends with the entry `last`.
    pub(super) fn advance(&mut self, segment: &Segment, salt: u32, last: Option<LogIdV1>) {
        self.end = Position { segment: segment.number, offset: segment.end };
        self.file_len = segment.file_len;
        self.salts[segment.number as usize % SALTS] = salt;
        self.last = last;
        self.lost = self.lost.filter(|lost| last < Some(*lost));
    }
}

/// Returns the paths of the two copies for the log in `dir`.
pub(super) fn paths(dir: &Path) -> [PathBuf; 2] {
    let mut first = dir.as_os_str().to_owned();
    first.push("-metadata");
    [first.into(), dir.join(".metadata")]
}

/// The two open copies. Every method blocks on disk I/O.
pub(super) struct MetadataFiles {
    paths: [PathBuf; 2],
    pub(super) dir: fs::DirGuard,
    /// Held during a write, but not during a sync.
    current: Mutex<OpenCopies>,
}

struct OpenCopies {
    metadata: LogMetadataV1,
    files: [Arc<File>; 2],
}

impl MetadataFiles {
    /// Durably stores `metadata` for the log in `dir`.
    pub(super) fn store(dir: &Path, metadata: LogMetadataV1) -> io::Result<Self> {
        let paths = paths(dir);
        let files = [open_copy(&paths[0])?, open_copy(&paths[1])?];
        let stored = Self {
            paths,
            dir: fs::DirGuard::new(dir),
            current: Mutex::new(OpenCopies { metadata, files }),
        };
        stored.sync()?;
        Ok(stored)
    }

    /// Applies `change` and writes the first copy, without a sync.
    pub(super) fn update(&self, change: impl FnOnce(&mut LogMetadataV1)) -> io::Result<()> {
        let mut current = self.current.lock();
        change(&mut current.metadata);
        current.metadata.sequence += 1;
        write_exact(&current.files[0], &current.metadata.encode()?, 0)
            .map_err(|error| with_path(&self.paths[0], &error))
    }

    /// Writes and syncs both copies.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.write_both()?.iter().try_for_each(|file| file.sync_data())
    }

    /// Like [`MetadataFiles::sync`], but in parallel with each other and with `sync_log`, so that a
    /// vote takes only as long as one sync.
    pub(super) fn sync_with(&self, sync_log: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let files = self.write_both()?;
        std::thread::scope(|scope| {
            let spawn = |file| {
                std::thread::Builder::new().spawn_scoped(scope, move || File::sync_data(file))
            };
            let threads = [spawn(&files[0]), spawn(&files[1])];
            sync_log()?;
            threads.into_iter().zip(&files).try_for_each(|(thread, file)| match thread {
                Ok(thread) => thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it)),
                // The process has reached its limit of threads.
                Err(_) => file.sync_data(),
            })
        })
    }

    /// Writes both copies, which also replaces a corrupt or deleted one.
    fn write_both(&self) -> io::Result<[Arc<File>; 2]> {
        self.dir.check()?;
        let OpenCopies { metadata, files } = &mut *self.current.lock();
        metadata.sequence += 1;
        let mut second = metadata.clone();
        if second.freshness != Freshness::Closed {
            second.freshness = Freshness::Periodic;
        }
        for ((file, path), copy) in files.iter_mut().zip(&self.paths).zip([metadata, &mut second]) {
            if file.metadata()?.nlink() == 0 {
                *file = open_copy(path)?;
            }
            write_exact(file, &copy.encode()?, 0).map_err(|error| with_path(path, &error))?;
        }
        Ok(files.clone())
    }
}

fn open_copy(path: &Path) -> io::Result<Arc<File>> {
    let file = fs::open_with(path, OpenOptions::new().write(true).create(true).truncate(false));
    let file = file.map_err(|error| with_path(path, &error))?;
    if file.metadata()?.len() == 0 {
        path.parent().map_or(Ok(()), sync_directory)?;
    }
    Ok(file.into())
}

#[test]
fn matches_golden_bytes() {
    let metadata = LogMetadataV1 {
        sequence: 1,
        freshness: Freshness::DuringBoot(2),
        vote: Some(VoteV1 { term: 3, node_id: 4, committed: true }),
        last: Some(LogIdV1 { term: 5, index: 6 }),
        lost: Some(LogIdV1 { term: 7, index: 8 }),
        end: Position { segment: 9, offset: 10 },
        file_len: 11,
        salts: [12; SALTS],
    };
    let bytes = metadata.encode().unwrap();
    assert_eq!(bytes[..12], *b"HEARTHD\x01\x20\0\0\0");
    assert_eq!(bytes[16..33], [1, 1, 2, 1, 3, 4, 1, 1, 5, 6, 1, 7, 8, 9, 10, 11, 12]);
    assert_eq!(LogMetadataV1::decode(&bytes), Some(metadata));
}
