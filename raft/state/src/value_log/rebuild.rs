//! Replaces the value files that cannot be opened, so that the node can start and [repair their
//! values](super::repair) one by one.
//!
//! The replacements hold every live value at its address: as far as the damaged file still has it,
//! and otherwise as zeros, which fail the value's checksum. They hold no changes. Instead, each
//! records the revision up to which changes may be missing; see [`ValueLog::lost_revision`].

use std::io;
use std::ops::Range;
use std::sync::Arc;

use hearthdb_io::storage_error::is_corruption;

use crate::value_log::builder::SegmentBuilder;
use crate::value_log::segment::OpenFile;
use crate::value_log::{Segment, ValueDirectory, ValueFileV1, ValueLog, ValueRef};

impl ValueLog {
    /// Writes durable replacements for what this [salvaged](ValueLog::salvage) log lacks, and
    /// returns the files of the resulting log. `revisions` are the compacted and the current one,
    /// and `current_values` are the stored values of all keys. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any file system error. No existing file is changed.
    pub fn rebuild(
        &self,
        directory: &Arc<ValueDirectory>,
        (compacted_revision, revision): (u64, u64),
        current_values: impl Iterator<Item = ValueRef>,
    ) -> io::Result<Vec<ValueFileV1>> {
        let mut intact = self.clone();
        Arc::make_mut(&mut intact.segments).retain(|it| it.file().is_some_and(|f| !f.is_suspect()));
        let replaced = self.replaced_values(compacted_revision, u64::MAX);
        let live = current_values.map(Ok).chain(replaced.map(|it| it.map(|(_, value)| value)));
        let missing = live.filter(|value| !value.as_ref().is_ok_and(|it| intact.holds(*it)));
        let mut missing = missing.collect::<io::Result<Vec<_>>>()?;
        missing.sort_unstable();
        missing.dedup();
        let bytes = missing.iter().map(|value| u64::from(value.bytes));
        directory.check_space(bytes.sum())?;
        let (mut segments, mut start) = (Vec::new(), 0);
        for next in intact.segments.iter().map(Some).chain([None]) {
            let gap = start..next.map_or(self.end, |next| next.start());
            let last_revision = next.map_or(revision, |next| next.previous_revision());
            let lost_revision = Some(last_revision).filter(|it| *it > compacted_revision);
            self.fill(directory, gap, &missing, lost_revision, &mut segments)?;
            segments.extend(next.cloned());
            start = next.map_or(self.end, |next| next.end());
        }
        directory.sync()?;
        let files = segments.iter().filter_map(|segment| segment.file());
        Ok(files.map(|file| file.descriptor()).collect())
    }

    /// Appends the replacements for the addresses in `gap` to `segments`.
    fn fill(
        &self,
        directory: &Arc<ValueDirectory>,
        gap: Range<u64>,
        missing: &[ValueRef],
        lost_revision: Option<u64>,
        segments: &mut Vec<Arc<Segment>>,
    ) -> io::Result<()> {
        let new_builder = |start| SegmentBuilder::new(directory, start).with_lost(lost_revision);
        let has_lost_changes = lost_revision.is_some() && !gap.is_empty();
        let mut builder = has_lost_changes.then(|| new_builder(gap.start));
        let first = missing.partition_point(|value| value.address < gap.start);
        for value in missing[first..].iter().take_while(|it| it.address < gap.end) {
            let salvaged = self.segment_at(value.address).filter(|it| it.holds(*value));
            let read = salvaged.map(|it| it.read_unverified(*value, &mut OpenFile::default()));
            let mut bytes = match read {
                Some(Ok(bytes)) => bytes.into(),
                // The bytes may be intact, so the file must stay.
                Some(Err(error)) if !is_corruption(&error) => {
                    return Err(error);
                }
                Some(Err(_)) | None => Vec::new(),
            };
            bytes.resize(value.bytes as usize, 0);
            let output = builder.get_or_insert_with(|| new_builder(value.address));
            output.add(value.address, &bytes)?;
            if let Some(full) = builder.take_if(|builder| builder.is_full()) {
                segments.push(full.finish()?);
            }
        }
        segments.extend(builder.map(SegmentBuilder::finish).transpose()?);
        Ok(())
    }

    /// Returns the revision up to which this node may lack deletions, and the times of changes, or 0.
    pub fn lost_revision(&self) -> u64 {
        let mut newest_first = self.segments.iter().rev();
        newest_first.find_map(|it| it.lost_revision()).unwrap_or(0)
    }
}
