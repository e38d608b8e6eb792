//! Replaces a damaged value file with a copy, into which intact values are patched.
//!
//! The copy has the same layout, so all addresses stay valid. It gets its own hash. Damage that
//! cannot be patched, in garbage or in changes, is still detected by their own checksums.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::value_log::file::{DATA_OFFSET, FileWriter};
use crate::value_log::segment::block_bytes;
use crate::value_log::{Segment, SegmentLists};

/// The unit in which unreadable bytes are given up: one page.
const PAGE_BYTES: usize = 4096;

impl Segment {
    /// Writes a durable copy of this finished segment, with `patches` at their addresses. Blocks on
    /// disk I/O.
    ///
    /// Bytes that cannot be read become zeros if `may_discard` accepts the error. `lists` is called if
    /// the index on disk is damaged, and is told whether the segment is evicted. If `may_discard`
    /// accepts its error, the changes of the segment count as [lost](super::rebuild).
    ///
    /// # Errors
    /// Returns any file system error. The copy is then deleted.
    pub fn copy_with_patches(
        &self,
        patches: &BTreeMap<u64, Bytes>,
        may_discard: impl Fn(&io::Error) -> bool,
        lists: impl FnOnce(bool) -> io::Result<SegmentLists>,
    ) -> io::Result<Arc<Self>> {
        let input = self.file().ok_or(io::ErrorKind::NotFound)?;
        let index = input.read_index().or_else(|_| {
            let (mut index, is_evicted) = self.index();
            match lists(is_evicted) {
                Ok(SegmentLists { replaced_values, deletions }) => {
                    index.replaced_values = replaced_values.unwrap_or(index.replaced_values);
                    index.deletions = deletions;
                }
                Err(error) if may_discard(&error) => index.marks.clear(),
                Err(error) => return Err(error),
            }
            Ok(index)
        })?;
        let offset_of = |(address, value): (&u64, _)| Some((index.offset_of(*address)?, value));
        let patches: Vec<(u64, &Bytes)> = patches.iter().filter_map(offset_of).collect();
        let mut writer = FileWriter::new(&input.directory);
        writer.handle.mark_obsolete();
        let (mut block, end) = (vec![0; block_bytes()], input.descriptor().index_offset);
        let read =
            |buffer: &mut [u8], offset| input.read_at(&input.open_for_reading()?, buffer, offset);
        for start in (DATA_OFFSET..end).step_by(block_bytes()) {
            block.truncate(usize::try_from(end - start).unwrap_or(usize::MAX));
            read_block(read, &mut block, start, &may_discard)?;
            for (offset, value) in &patches {
                patch(&mut block, start, value, *offset);
            }
            writer.write(&block)?;
        }
        writer.finish(&index)?;
        input.directory.sync()?;
        writer.handle.is_obsolete.store(false, Ordering::SeqCst);
        Ok(Arc::new(Self::finished(writer.handle, index)))
    }
}

fn read_block(
    read: impl Fn(&mut [u8], u64) -> io::Result<()>,
    block: &mut [u8],
    start: u64,
    may_discard: impl Fn(&io::Error) -> bool,
) -> io::Result<()> {
    match read(block, start) {
        Err(error) if may_discard(&error) => {}
        result => return result,
    }
    let offsets = (start..).step_by(PAGE_BYTES);
    for (page, offset) in block.chunks_mut(PAGE_BYTES).zip(offsets) {
        if read(page, offset).is_err() {
            page.fill(0);
        }
    }
    Ok(())
}

/// Copies the part of `value` that overlaps `block`. Each has the given offset in the file.
fn patch(block: &mut [u8], block_offset: u64, value: &[u8], value_offset: u64) {
    let distance = |a: u64, b| usize::try_from(a.saturating_sub(b)).unwrap_or(usize::MAX);
    if let Some(target) = block.get_mut(distance(value_offset, block_offset)..)
        && let Some(source) = value.get(distance(block_offset, value_offset)..)
    {
        let bytes = target.len().min(source.len());
        target[..bytes].copy_from_slice(&source[..bytes]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_sector_costs_one_page_and_only_with_permission() {
        let read = |buffer: &mut [u8], offset: u64| {
            buffer.fill(1);
            if (offset..offset + buffer.len() as u64).contains(&5000) {
                return Err(rustix::io::Errno::IO.into());
            }
            Ok(())
        };
        let mut block = [0; 3 * PAGE_BYTES];
        read_block(read, &mut block, 0, |_| false).unwrap_err();
        read_block(read, &mut block, 0, |_| true).unwrap();
        assert!(block[..] == [1, 0, 1].map(|byte| [byte; PAGE_BYTES]).concat());
    }
}
