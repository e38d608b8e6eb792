//! Snapshot streaming to followers that lag far behind.
//!
//! A snapshot is written item by item directly from a frozen view, so the sender needs neither
//! extra memory nor a file. The receiver writes each item to new base files as it arrives, and
//! verifies the complete snapshot before openraft installs it. See [`items`] for the format.

use std::io::{self, Read, Write};

use crate::state::contents::State;
use crate::storage::snapshot::items;
use crate::storage::snapshot::items::{
    ItemReader, ItemSink, ItemV1, ItemWriter, MetaV2, StreamKind,
};
use crate::storage::snapshot::restore::StateBuilder;

/// Approximate overhead of a key or an age list, excluding its two revisions.
const ITEM_OVERHEAD_BYTES: u64 = 14;

/// Estimates the number of bytes that [`write()`] produces.
pub(crate) fn estimated_bytes(state: &State) -> u64 {
    let items = (state.keys.len() + state.ages.len()) as u64;
    // The sizes of bincode's variable-length integers.
    let revision_bytes = match state.revision() {
        0..=0xffff => 3,
        0x1_0000..=0xffff_ffff => 5,
        _ => 9,
    };
    state.data_bytes
        + (ITEM_OVERHEAD_BYTES + 2 * revision_bytes) * items
        + state.cached_responses.memory_bytes()
}

/// Writes a snapshot of `state` to `out`.
///
/// # Errors
/// Propagates errors from `out`, including when the receiver has disconnected.
pub(crate) fn write(state: &State, out: &mut impl Write) -> io::Result<()> {
    let mut writer = ItemWriter::new(out, StreamKind::Snapshot)?;
    writer.put(&ItemV1::meta(state))?;
    for entry in items::entries(state, items::START) {
        entry.write_to(&mut writer)?;
    }
    writer.finish()?.flush()
}

/// Reads a snapshot produced by [`write()`]. Calls `new_sink` with the metadata to create a sink,
/// then passes each item to that sink as it arrives.
///
/// # Errors
/// Returns `InvalidData`, with the offset, if the stream is corrupt or truncated. Propagates errors
/// from the sink.
pub(crate) fn read<I: ItemSink>(
    input: impl Read,
    new_sink: impl FnOnce(&MetaV2) -> I,
) -> io::Result<(State, I)> {
    let mut reader = ItemReader::new(input, StreamKind::Snapshot).map_err(with_snapshot_context)?;
    let meta = reader.read_meta().map_err(with_snapshot_context)?;
    let (mut builder, mut sink) = (StateBuilder::default(), new_sink(&meta));
    while let Some(item) = reader.next_item().map_err(with_snapshot_context)? {
        sink.put(&item)?;
        builder.add(item).map_err(with_snapshot_context)?;
    }
    Ok((builder.finish(&meta).map_err(with_snapshot_context)?, sink))
}

fn with_snapshot_context(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("snapshot: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{NullSink, put, sample_state, state_after};

    const MAGIC: &[u8; 8] = b"HEARTHS\x02";

    fn snapshot_bytes(state: &State) -> Vec<u8> {
        let mut out = Vec::new();
        write(state, &mut out).unwrap();
        out
    }

    #[test]
    fn round_trip() {
        let state = sample_state();
        let restored = read(&snapshot_bytes(&state)[..], |_| NullSink).unwrap().0;
        assert_eq!(snapshot_bytes(&restored), snapshot_bytes(&state));
        assert_eq!(restored.snapshot_meta(), state.snapshot_meta());
    }

    #[test]
    fn estimates_snapshot_size() {
        let state = state_after((0..1000).map(|key| put(&format!("key {key}"), &[0; 20])));
        let (estimate, written) = (estimated_bytes(&state), snapshot_bytes(&state).len() as u64);
        assert!(
            estimate.abs_diff(written) < written / 50,
            "wrote {written} bytes, estimated {estimate}"
        );
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let good = snapshot_bytes(&sample_state());
        for offset in 0..good.len() {
            assert!(
                read(&good[..offset], |_| NullSink).is_err(),
                "truncated at offset {offset}"
            );
            let mut corrupt = good.clone();
            corrupt[offset] ^= 1 << (offset % 8);
            assert!(
                read(&corrupt[..], |_| NullSink).is_err(),
                "bit flipped at offset {offset}"
            );
        }
    }

    #[test]
    fn detects_missing_or_duplicated_frame() {
        let good = snapshot_bytes(&sample_state());
        let mut frames = Vec::new();
        let mut offset = MAGIC.len();
        while offset < good.len() {
            let end = offset
                + 8
                + u32::from_le_bytes(good[offset..offset + 4].try_into().unwrap()) as usize;
            frames.push(&good[offset..end]);
            offset = end;
        }
        for skipped in 1..frames.len() - 1 {
            let without: Vec<_> = frames
                .iter()
                .enumerate()
                .filter(|(i, _)| *i != skipped)
                .map(|(_, f)| *f)
                .collect();
            assert!(read(&[&MAGIC[..], &without.concat()].concat()[..], |_| NullSink).is_err());
            let mut duplicated = frames.clone();
            duplicated.insert(skipped, frames[skipped]);
            assert!(
                read(&[&MAGIC[..], &duplicated.concat()].concat()[..], |_| {
                    NullSink
                })
                .is_err()
            );
        }
    }
}
