//! Reads many values at once, with one system call for those that are close together in a file.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use hearthdb_io::sys::{read_ahead, try_read_at};

use crate::value_log::file::SCAN_READS_MIN;
use crate::value_log::{Segment, ValueFile, ValueRef};

/// Maximum number of unwanted bytes between two values of one read. Copying them costs about as much
/// as a system call.
const GAP_BYTES_MAX: usize = 2048;
/// The values of one read begin in the same block of this size, which bounds its buffer.
const RUN_BLOCK_BYTES: usize = 256 << 10;

/// Reads and verifies each value into its slot. Unless it `may_block`, it reads only from open files
/// and the page cache. A failure leaves the slot empty, for a single read to diagnose.
///
/// The disk gets all requests at once, in the order of the files and offsets. Each value gets
/// its own allocation, so that it keeps no other bytes in memory.
pub(crate) fn read_batch<'a>(
    values: impl Iterator<Item = (&'a Segment, ValueRef, &'a mut Option<Bytes>)>,
    may_block: bool,
) {
    // The page cache would make a simulation nondeterministic.
    if hearthdb_io::simulation::is_active() && !may_block {
        return;
    }
    let located = values.filter_map(|(segment, value, slot)| {
        let (file, offset) = segment.locate(value)?;
        let start = usize::try_from(offset).ok()?;
        Some((file, start..start + value.bytes as usize, value, slot))
    });
    let mut located: Vec<_> = located.collect();
    located.sort_unstable_by_key(|(file, range, ..)| (file.number, range.start));
    let runs = located.chunk_by_mut(|(file, previous, ..), (next_file, next, ..)| {
        file.number == next_file.number
            && next.start <= previous.end + GAP_BYTES_MAX
            && next.start / RUN_BLOCK_BYTES == previous.start / RUN_BLOCK_BYTES
    });
    let runs = runs.map(|run| {
        let end = run.iter().fold(0, |end, it| it.1.end.max(end));
        (run[0].0, run[0].1.start..end, run)
    });
    let runs: Vec<_> = runs.collect();
    let open = |handle: &ValueFile| {
        let open_files = &handle.directory.open_files;
        let cached = open_files.get(&handle.number);
        if cached.is_some() || !may_block {
            return cached;
        }
        let file = Arc::new(handle.open_for_reading().ok()?);
        open_files.insert(handle.number, Arc::clone(&file));
        Some(file)
    };
    if may_block && runs.len() > 1 {
        for (handle, range, _) in &runs {
            let Some(file) = open(handle) else { continue };
            if runs.len() >= SCAN_READS_MIN {
                handle.prepare_scan(&file, range.start as u64);
            }
            read_ahead(&file, range.start as u64, range.len() as u64);
        }
    }
    for (handle, Range { start, end }, run) in runs {
        let Some(file) = open(handle) else { continue };
        let mut buffer = vec![0; end - start];
        let is_read = if may_block {
            handle.read_at(&file, &mut buffer, start as u64).is_ok()
        } else {
            try_read_at(&file, &mut buffer, start as u64)
        };
        if !is_read {
            return;
        }
        if let [(_, _, value, slot)] = run {
            **slot = value.matches(&buffer).then(|| buffer.into());
            continue;
        }
        for (_, range, value, slot) in run {
            let bytes = &buffer[range.start - start..range.end - start];
            **slot = value.matches(bytes).then(|| Bytes::copy_from_slice(bytes));
        }
    }
}
