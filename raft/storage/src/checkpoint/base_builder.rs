//! Writes all or part of a state into new bases.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use hearthdb_io::storage_error::corruption;
use hearthdb_io::threads::throttle::ThrottleControl;
use hearthdb_state::snapshot::items;
use hearthdb_state::snapshot::items::{ItemKindV1, ItemSink, ItemV2, Position};
use hearthdb_state::state::contents::State;

use crate::checkpoint::base;
use crate::checkpoint::base::BaseWriter;
use crate::checkpoint::manifest::BaseV1;
use crate::disk::files::RemoveOnDrop;

/// Minimum number of bases for a large state, so that compacting one base needs little space and
/// time.
const BASE_COUNT_MIN: u64 = 8;
/// Smaller bases are not worth a directory, and larger ones take too long to compact.
fn base_bytes_min() -> u64 {
    if cfg!(test) || hearthdb_io::simulation::is_active() { 16 << 10 } else { 1 << 20 }
}

const BASE_BYTES_MAX: u64 = 64 << 20;

/// Allocator of directories for new bases.
pub(super) struct DirectoryAllocator<'a> {
    pub(super) dir: &'a Path,
    /// The next base number. Numbers are never reused.
    pub(super) next_number: &'a AtomicU32,
}

/// Writes a sorted stream of items to a sequence of bases.
pub(super) struct BaseBuilder<'a> {
    directories: DirectoryAllocator<'a>,
    throttle_control: &'a ThrottleControl,
    /// See [`target_base_bytes`].
    base_bytes: u64,
    writer: Option<(u32, BaseWriter<'a>)>,
    /// Start of the range of the current base.
    range_start: (ItemKindV1, Vec<u8>),
    /// The position of the last item.
    last_position: (ItemKindV1, Vec<u8>),
    staged: StagedBases,
}

/// Returns the target size of a base for a state with `index_bytes`.
pub(super) fn target_base_bytes(index_bytes: u64) -> u64 {
    (index_bytes / BASE_COUNT_MIN).clamp(base_bytes_min(), BASE_BYTES_MAX)
}

impl<'a> BaseBuilder<'a> {
    /// Creates a builder for the items from `from` onwards, in a state with `index_bytes`.
    pub(super) fn new(
        directories: DirectoryAllocator<'a>,
        throttle_control: &'a ThrottleControl,
        from: Position<'_>,
        index_bytes: u64,
    ) -> Self {
        let from = (from.0, from.1.to_owned());

        Self {
            directories,
            throttle_control,
            base_bytes: target_base_bytes(index_bytes),
            writer: None,
            range_start: from.clone(),
            last_position: from,
            staged: StagedBases::default(),
        }
    }

    /// Returns whether the current base is full, so that the next item at a new position starts
    /// another base.
    pub(super) fn is_full(&self) -> bool {
        self.writer.as_ref().is_some_and(|(_, writer)| writer.bytes_written() >= self.base_bytes)
    }

    /// Finishes the last base and makes it durable.
    pub(super) fn finish(mut self) -> io::Result<StagedBases> {
        self.finish_base()?;
        debug_assert!(self.staged.bases.is_sorted_by_key(|base| &base.from));
        Ok(self.staged)
    }

    fn finish_base(&mut self) -> io::Result<()> {
        let (number, files) = match self.writer.take() {
            Some((number, writer)) => {
                let (directory, files) = writer.finish()?;
                self.staged.directories.push(directory);
                (number, files)
            }
            None => (0, Vec::new()),
        };
        let from = std::mem::replace(&mut self.range_start, self.last_position.clone());
        self.staged.bases.push(BaseV1 { from, journal: 0, number, files });
        Ok(())
    }
}

impl ItemSink for BaseBuilder<'_> {
    fn put(&mut self, item: &ItemV2<'_>) -> io::Result<()> {
        let last = (self.last_position.0, &*self.last_position.1);
        let position = item.position().filter(|position| *position >= last);
        let position = position.ok_or_else(|| corruption("the state items are out of order"))?;
        if position > last {
            let is_full = self.is_full();
            self.last_position.0 = position.0;
            self.last_position.1.clear();
            self.last_position.1.extend_from_slice(position.1);
            if is_full {
                self.finish_base()?;
            }
        }
        let (_, writer) = match &mut self.writer {
            Some(writer) => writer,
            None => {
                let number = self.directories.next_number.fetch_add(1, Ordering::Relaxed);
                let path = base::path(self.directories.dir, number);
                self.writer.insert((number, BaseWriter::create(path, self.throttle_control)?))
            }
        };
        writer.put(item)
    }
}

/// Durable bases that the manifest does not reference yet. They are removed on drop.
#[derive(Default)]
pub(super) struct StagedBases {
    bases: Vec<BaseV1>,
    directories: Vec<RemoveOnDrop>,
}

impl StagedBases {
    /// Writes all of `state` to new bases.
    pub(super) fn from_state(
        directories: DirectoryAllocator<'_>,
        throttle_control: &ThrottleControl,
        state: &State,
    ) -> io::Result<Self> {
        let mut builder =
            BaseBuilder::new(directories, throttle_control, items::START, state.index_bytes());
        for entry in items::entries(state, items::START) {
            entry.write_to(&mut builder)?;
        }
        builder.finish()
    }

    /// Returns the manifest entries of the bases, marked as including `journal`.
    pub(super) fn manifest_entries(&self, journal: u64) -> Vec<BaseV1> {
        self.bases.iter().map(|base| BaseV1 { journal, ..base.clone() }).collect()
    }

    /// Keeps the directories, now that the manifest references them.
    pub(super) fn persist(self) {
        self.directories.into_iter().for_each(RemoveOnDrop::persist);
    }
}
