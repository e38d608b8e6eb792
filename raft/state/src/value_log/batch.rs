//! Reads many values at once, with one system call for those that are close together in a file.

use std::sync::Arc;

use bytes::Bytes;

use crate::sys::try_read_at;
use crate::value_log::{Segment, ValueRef};

/// Maximum number of unwanted bytes between two values of one read. Copying them costs about as much
/// as a system call.
const GAP_BYTES_MAX: u32 = 2048;

/// Reads and verifies each value into its slot. Unless it `may_block`, it reads only from open files
/// and the page cache. A failure leaves the slot empty, for a single read to diagnose.
///
/// Neighbours share a buffer of at most twice their size.
pub(crate) fn read_batch<'a>(
    values: impl Iterator<Item = (&'a Segment, ValueRef, &'a mut Option<Bytes>)>,
    may_block: bool,
) {
    // The page cache would make a simulation nondeterministic.
    if crate::simulation::is_active() && !may_block {
        return;
    }
    let located = values.filter_map(|(segment, value, slot)| {
        let (file, offset) = segment.locate(value)?;
        let start = usize::try_from(offset).ok()?;
        Some((file, start..start + value.bytes as usize, value, slot))
    });
    let mut located: Vec<_> = located.collect();
    located.sort_unstable_by_key(|(file, range, ..)| (file.number, range.start));
    for in_file in located.chunk_by_mut(|a, b| a.0.number == b.0.number) {
        let (handle, open_files) = (in_file[0].0, &in_file[0].0.directory.open_files);
        let file = if may_block {
            handle.open_for_reading().ok().map(Arc::new).inspect(|file| {
                open_files.insert(handle.number, Arc::clone(file));
            })
        } else {
            open_files.get(&handle.number)
        };
        let Some(file) = file else { continue };
        let runs = in_file.chunk_by_mut(|(_, previous, ..), (_, next, value, _)| {
            next.start <= previous.end + value.bytes.min(GAP_BYTES_MAX) as usize
        });
        for run in runs {
            let (start, end) = (run[0].1.start, run.iter().fold(0, |end, it| it.1.end.max(end)));
            let mut buffer = vec![0; end - start];
            let is_read = if may_block {
                handle.read_at(&file, &mut buffer, start as u64).is_ok()
            } else {
                try_read_at(&file, &mut buffer, start as u64)
            };
            if !is_read {
                break;
            }
            let buffer = Bytes::from(buffer);
            for (_, range, value, slot) in run {
                let bytes = buffer.slice(range.start - start..range.end - start);
                **slot = value.matches(&bytes).then_some(bytes);
            }
        }
    }
}
