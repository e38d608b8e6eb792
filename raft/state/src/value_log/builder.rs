//! Writes segments that hold only values, for garbage collection, a rebuild or a restore.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::value_log::file::{DATA_OFFSET, FileWriter};
use crate::value_log::index::{Extent, Mark, SegmentIndex};
use crate::value_log::segment::block_bytes;
use crate::value_log::{Segment, ValueDirectory, ValueLog, ValueRef, segment_bytes};

/// Writes values at ascending addresses to one file. Dropping it deletes the file.
pub(super) struct SegmentBuilder {
    index: SegmentIndex,
    writer: FileWriter,
    block: Vec<u8>,
    /// The file offset of the next value.
    offset: u64,
}

impl SegmentBuilder {
    pub(super) fn new(directory: &Arc<ValueDirectory>, start: u64) -> Self {
        let writer = FileWriter::new(directory);
        writer.handle.mark_obsolete();
        Self {
            index: SegmentIndex { start, end: start, ..SegmentIndex::default() },
            writer,
            block: Vec::with_capacity(block_bytes()),
            offset: DATA_OFFSET,
        }
    }

    /// Records that the segment stands in for lost changes up to `revision`.
    pub(super) fn with_lost(mut self, revision: Option<u64>) -> Self {
        self.index.last_change = revision.map(|revision| Mark {
            revision,
            position: u32::MAX,
            address: self.index.start,
            clock_ms: 0,
        });
        self
    }

    pub(super) fn is_full(&self) -> bool {
        self.offset >= segment_bytes()
    }

    pub(super) fn add(&mut self, address: u64, value: &[u8]) -> io::Result<()> {
        assert!(address >= self.index.end, "addresses must ascend");
        if address > self.index.end || self.index.extents.is_empty() {
            let offset = self.offset;
            self.index.extents.push(Extent { address, offset });
        }
        if self.block.len() + value.len() > block_bytes() {
            self.writer.write(&self.block)?;
            self.block.clear();
        }
        self.block.extend_from_slice(value);
        self.index.end = address + value.len() as u64;
        self.offset += value.len() as u64;
        Ok(())
    }

    /// Finishes and syncs the file, but not its directory entry.
    pub(super) fn finish(mut self) -> io::Result<Arc<Segment>> {
        self.writer.write(&self.block)?;
        self.writer.finish(&self.index)?;
        let file = self.writer.handle;
        file.is_obsolete.store(false, Ordering::SeqCst);
        self.index.extents.shrink_to_fit();
        Ok(Arc::new(Segment::finished(file, self.index)))
    }
}

/// Creates a value log without history, using a bounded amount of memory. Blocks on disk I/O.
pub struct ValueImporter {
    directory: Arc<ValueDirectory>,
    segments: Vec<Arc<Segment>>,
    builder: Option<SegmentBuilder>,
    end: u64,
}

impl ValueImporter {
    pub fn new(directory: &Arc<ValueDirectory>) -> Self {
        Self { directory: Arc::clone(directory), segments: Vec::new(), builder: None, end: 0 }
    }

    /// Appends `value` and returns its reference.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn add(&mut self, value: &[u8]) -> io::Result<ValueRef> {
        let address = self.end;
        let builder = self.builder.get_or_insert_with(|| {
            let mut builder = SegmentBuilder::new(&self.directory, address);
            builder.writer.is_offline = true;
            builder
        });
        builder.add(address, value)?;
        self.end += value.len() as u64;
        if let Some(full) = self.builder.take_if(|builder| builder.is_full()) {
            self.segments.push(full.finish()?);
        }
        Ok(ValueRef::new(address, value))
    }

    /// Makes all files durable and returns the log.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn finish(mut self) -> io::Result<ValueLog> {
        self.segments.extend(self.builder.map(SegmentBuilder::finish).transpose()?);
        self.directory.sync()?;
        Ok(ValueLog { segments: Arc::new(self.segments), end: self.end, is_open: false })
    }
}
