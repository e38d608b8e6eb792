//! Garbage collection of value files.
//!
//! A segment is *cold* once none of its revisions exceeds the compacted revision. Its changes are
//! then garbage. A value in it is live if a key still has it, or if a change after the compacted
//! revision replaced it, because historical reads need it.
//!
//! Cold segments without live values are deleted, which needs no free space. The others are
//! rewritten if at least a third of them is garbage, so cold files are at most 1.5 times the size
//! of their live values, and at most two bytes are copied for each byte freed. Adjacent small
//! segments are merged, because every checkpoint ends a segment.
//!
//! Any rewrite of a plan may fail, so none depends on another.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::value_log::builder::SegmentBuilder;
use crate::value_log::segment::OpenFile;
use crate::value_log::{Segment, ValueDirectory, ValueFile, ValueLog, ValueRef, segment_bytes};

/// Segments are rewritten if their size divided by this is garbage.
const GARBAGE_DIVISOR: u64 = 3;
/// Replaces [`GARBAGE_DIVISOR`] while disk space is low.
const LOW_DISK_GARBAGE_DIVISOR: u64 = 32;
/// Segments below the full size divided by this are merged with their neighbours.
const SMALL_SEGMENT_DIVISOR: u64 = 8;
/// Number of adjacent small segments that are merged even if they contain no garbage.
const MERGED_SEGMENTS_MIN: usize = 16;
/// Maximum number of rewrites in one plan. Bounds the memory for their lists of values.
const REWRITES_MAX: usize = 8;

/// A set of cold segments, and the live values that their replacement must hold.
#[derive(Debug, Default)]
pub struct Rewrite {
    inputs: Vec<Arc<Segment>>,
    file_bytes: u64,
    live_bytes: u64,
    values: Vec<ValueRef>,
}

/// The next step of garbage collection.
#[derive(Debug, Default)]
pub struct CollectionPlan {
    pub rewrites: Vec<Rewrite>,
    /// The garbage in all cold files, whether or not it is worth a rewrite.
    pub garbage_bytes: u64,
}

impl ValueLog {
    /// Plans the next rewrites. `compacted_revision` must be that of a durable checkpoint, and
    /// `current_values` must return the stored values of all keys as of this log. `low_free_bytes`
    /// is the free disk space if it is low. Segments are then merged only up to half of it.
    ///
    /// # Errors
    /// Fails if the index of a file is unreadable. A later attempt succeeds once that is repaired.
    pub fn plan_collection<I: Iterator<Item = ValueRef>>(
        &self,
        compacted_revision: u64,
        low_free_bytes: Option<u64>,
        current_values: impl Fn() -> I,
    ) -> io::Result<CollectionPlan> {
        let is_cold = |segment: &&Arc<Segment>| {
            segment.is_finished() && segment.last_revision() <= compacted_revision
        };
        let cold = &self.segments[..self.segments.iter().take_while(is_cold).count()];
        let Some(last) = cold.last() else {
            return Ok(CollectionPlan::default());
        };
        let replaced = self.values_replaced_after(compacted_revision, last.end())?;
        for segment in cold {
            segment.forget_replaced_values(compacted_revision);
        }
        let ranges: Vec<_> = cold.iter().map(|s| s.start()..s.end()).collect();
        // A value that release 0.2.0 deleted by mistake may be in no segment.
        let live_values = || {
            let live = current_values().chain(replaced.iter().copied());
            live.filter_map(|value| {
                let index = ranges.partition_point(|range| range.end <= value.address);
                let is_inside = ranges.get(index)?.contains(&value.address);
                is_inside.then_some((index, value))
            })
        };
        let mut live_bytes = vec![0; cold.len()];
        live_values().for_each(|(index, value)| live_bytes[index] += u64::from(value.bytes));
        let mut rewrites = match low_free_bytes {
            Some(free) => {
                select(cold, &live_bytes, LOW_DISK_GARBAGE_DIVISOR, segment_bytes().min(free / 2))
            }
            None => select(cold, &live_bytes, GARBAGE_DIVISOR, segment_bytes()),
        };
        if rewrites.iter().any(|rewrite| rewrite.live_bytes > 0) {
            for (index, value) in live_values() {
                let segment = &cold[index];
                if let Some(rewrite) = rewrites.iter_mut().find(|rewrite| rewrite.has(segment)) {
                    rewrite.values.push(value);
                }
            }
        }
        let files = cold.iter().filter_map(|segment| segment.file());
        let file_bytes: u64 = files.map(|file| file.descriptor().bytes).sum();
        let garbage_bytes = file_bytes.saturating_sub(live_bytes.iter().sum());
        Ok(CollectionPlan { rewrites, garbage_bytes })
    }

    /// Confirms that the inputs of `rewrite` can be deleted: with its `output` in their place, the
    /// log still holds everything that refers to them. This does not rely on the plan. The other
    /// arguments are as for [`ValueLog::plan_collection`].
    ///
    /// # Errors
    /// Describes the data that would be lost.
    pub fn check_rewrite(
        &self,
        rewrite: &Rewrite,
        output: Option<&Arc<Segment>>,
        compacted_revision: u64,
        current_values: impl Iterator<Item = ValueRef>,
    ) -> io::Result<()> {
        let refuse = |reason| Err(io::Error::other(format!("{:?}: {reason}", rewrite.inputs)));
        let after = self.rewritten(rewrite, output.cloned());
        if !after.is_disjoint() {
            return refuse("the output would overlap another segment".to_owned());
        }
        let kept_revision = output.map_or(0, |output| output.last_revision());
        let mut revisions = rewrite.inputs.iter().map(|input| input.last_revision());
        if let Some(revision) = revisions.find(|last| *last > compacted_revision.max(kept_revision))
        {
            return refuse(format!("revision {revision} is still retained"));
        }
        // Values in a file that is only repaired need not be listed, which its damage may prevent.
        let is_copy = |input: &Arc<Segment>| output.is_some_and(|it| it.has_addresses_of(input));
        let dropped = rewrite.inputs.iter().filter(|input| !is_copy(input));
        let end = dropped.map(|input| input.end()).max().unwrap_or(0);
        let mut live = current_values.chain(self.values_replaced_after(compacted_revision, end)?);
        match live.find(|value| !after.holds(*value) && self.holds(*value)) {
            Some(lost) => refuse(format!("the value at address {} is live", lost.address)),
            None => Ok(()),
        }
    }

    /// Replaces the inputs of `rewrite` with its `output`, unless this log has different segments.
    pub fn apply_rewrite(&mut self, rewrite: &Rewrite, output: Option<Arc<Segment>>) {
        *self = self.rewritten(rewrite, output);
        assert!(self.is_disjoint(), "segments overlap: {:?}", self.segments);
    }

    fn rewritten(&self, rewrite: &Rewrite, output: Option<Arc<Segment>>) -> Self {
        let mut log = self.clone();
        if let Some(first) = self.segments.iter().position(|old| rewrite.has(old)) {
            let segments = Arc::make_mut(&mut log.segments);
            segments.retain(|old| !rewrite.has(old));
            segments.splice(first..first, output);
        }
        log
    }
}

/// Groups the segments that are worth rewriting. Those without live values are a plan of their own,
/// because the others are not adjacent until they are gone.
fn select(
    cold: &[Arc<Segment>],
    live_bytes: &[u64],
    garbage_divisor: u64,
    group_bytes_max: u64,
) -> Vec<Rewrite> {
    let is_wasteful = |file_bytes: u64, live_bytes: u64| {
        file_bytes.saturating_sub(live_bytes) >= file_bytes / garbage_divisor
    };
    let (mut dead, mut groups) = (Rewrite::default(), vec![Rewrite::default()]);
    for (segment, &live_bytes) in cold.iter().zip(live_bytes) {
        // Rewriting would not shrink the index of a segment that was already collected.
        let file_bytes = segment.file().map_or(0, |file| match segment.last_revision() {
            0 => file.descriptor().index_offset,
            _ => file.descriptor().bytes,
        });
        if live_bytes == 0 {
            dead.add(segment, file_bytes, 0);
            continue;
        }
        let is_candidate = file_bytes < segment_bytes() / SMALL_SEGMENT_DIVISOR
            || is_wasteful(file_bytes, live_bytes);
        // A group must be contiguous, because its output covers one range of addresses.
        let is_full = |group: &Rewrite| group.live_bytes + live_bytes > group_bytes_max;
        if !is_candidate || groups.last().is_some_and(is_full) {
            groups.push(Rewrite::default());
        }
        if let Some(group) = groups.last_mut().filter(|_| is_candidate) {
            group.add(segment, file_bytes, live_bytes);
        }
    }
    if !dead.inputs.is_empty() {
        return vec![dead];
    }
    let worthwhile = groups.into_iter().filter(|group| {
        group.inputs.len() >= MERGED_SEGMENTS_MIN || is_wasteful(group.file_bytes, group.live_bytes)
    });
    // Copy the least first: on a nearly full disk, that frees the space for the others.
    let mut worthwhile: Vec<Rewrite> = worthwhile.collect();
    worthwhile.sort_by_key(Rewrite::live_bytes);
    worthwhile.retain(|rewrite| !rewrite.inputs.is_empty());
    worthwhile.truncate(REWRITES_MAX);
    worthwhile
}

impl Rewrite {
    /// Returns a rewrite of `segment` alone, for a caller that writes the output itself.
    pub fn of(segment: &Arc<Segment>) -> Self {
        Self { inputs: vec![Arc::clone(segment)], ..Self::default() }
    }

    fn add(&mut self, segment: &Arc<Segment>, file_bytes: u64, live_bytes: u64) {
        self.inputs.push(Arc::clone(segment));
        self.file_bytes += file_bytes;
        self.live_bytes += live_bytes;
    }

    fn has(&self, segment: &Arc<Segment>) -> bool {
        let found = self.inputs.binary_search_by_key(&segment.start(), |input| input.start());
        found.is_ok_and(|index| Arc::ptr_eq(&self.inputs[index], segment))
    }

    /// Returns the number of bytes that the rewrite copies.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the files that the rewrite replaces.
    pub fn input_files(&self) -> Vec<Arc<ValueFile>> {
        let files = self.inputs.iter().filter_map(|segment| segment.file());
        files.cloned().collect()
    }

    /// Verifies the live values and copies them to a durable file. Returns its segment, or `None`
    /// if there are no live values. Blocks on disk I/O.
    ///
    /// # Errors
    /// Reports corruption if a value is corrupt, and any file system error. A later attempt
    /// succeeds once the file is repaired, or the value is known to be lost.
    pub fn copy_live_values(
        &mut self,
        directory: &Arc<ValueDirectory>,
    ) -> io::Result<Option<Arc<Segment>>> {
        let mut values = std::mem::take(&mut self.values);
        // A value that was replaced after the plan's view was taken is listed twice.
        values.sort_unstable();
        values.dedup();
        let (mut output, mut has_lost_values) = (None, false);
        let (mut values, mut open_file) = (values.into_iter().peekable(), OpenFile::default());
        for input in &self.inputs {
            let end = input.end();
            while let Some(value) = values.next_if(|value| value.address < end) {
                let bytes = if input.file().is_some_and(|file| file.is_lost(value.address)) {
                    has_lost_values = true;
                    input.read_unverified(value, &mut open_file)?
                } else {
                    input.read_value_uncached(value, &mut open_file)?
                };
                output
                    .get_or_insert_with(|| SegmentBuilder::new(directory, input.start()))
                    .add(value.address, &bytes)?;
            }
        }
        assert!(values.peek().is_none(), "a live value is in no segment");
        let output = output.map(SegmentBuilder::finish).transpose()?;
        if output.is_some() {
            let discard = |_: &io::Error| output.iter().for_each(|segment| segment.mark_obsolete());
            directory.sync().inspect_err(discard)?;
        }
        if let Some(file) = output.as_ref().and_then(|segment| segment.file())
            && has_lost_values
        {
            file.mark_suspect();
        }
        let freed_bytes = self.file_bytes.saturating_sub(self.live_bytes);
        let collected_bytes = &directory.counters.collected_bytes;
        collected_bytes.fetch_add(freed_bytes, Ordering::Relaxed);
        Ok(output)
    }
}
