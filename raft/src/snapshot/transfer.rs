//! The state as a stream: how a follower that is far behind gets it.
//!
//! A snapshot is written straight from a frozen view, item by item, so the sender needs no
//! memory for it and no file. The receiver writes each item to new bases as it arrives,
//! checks all of it, and only then lets openraft install it. Its layout is that of all [`items`].

use std::io::{self, Read, Write};

use crate::snapshot::items::{self, ItemReader, ItemV1, ItemWriter, Items, MetaV2, Stream};
use crate::snapshot::restoring::Restoring;
use crate::state::contents::State;

/// Approximate overhead of a key or an age list, excluding its two revisions.
const ITEM_BYTES: u64 = 14;

/// About how many bytes [`write`] will write.
pub(crate) fn bytes_about(state: &State) -> u64 {
    let items = (state.keys.len() + state.ages.len()) as u64;
    // The sizes of bincode's variable-length integers.
    let revision_bytes = match state.revision() {
        0..=0xffff => 3,
        0x1_0000..=0xffff_ffff => 5,
        _ => 9,
    };
    state.data_bytes + (ITEM_BYTES + 2 * revision_bytes) * items + state.answers.memory_bytes()
}

/// Writes `state` to `out`.
///
/// # Errors
/// Those of `out`; also when its receiver is gone.
pub(crate) fn write(state: &State, out: &mut impl Write) -> io::Result<()> {
    let mut writer = ItemWriter::begin(out, Stream::Snapshot)?;
    writer.put(&ItemV1::first(state))?;
    for part in items::parts(state, items::START) {
        part.put(&mut writer)?;
    }
    writer.end()?.flush()
}

/// Reads what [`write`] wrote, and puts every item as it comes to what `items` makes for such a state.
///
/// # Errors
/// `InvalidData` naming the offset when the stream is damaged or incomplete; those of the items.
pub(crate) fn read<I: Items>(input: impl Read, items: impl FnOnce(&MetaV2) -> I) -> io::Result<(State, I)> {
    let mut reader = ItemReader::begin(input, Stream::Snapshot).map_err(in_snapshot)?;
    let meta = reader.meta().map_err(in_snapshot)?;
    let (mut restoring, mut items) = (Restoring::default(), items(&meta));
    while let Some(item) = reader.next().map_err(in_snapshot)? {
        items.put(&item)?;
        restoring.add(item).map_err(in_snapshot)?;
    }
    Ok((restoring.finish(&meta).map_err(in_snapshot)?, items))
}

fn in_snapshot(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("snapshot: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{Nowhere, put, sample_state, state_after};

    const MAGIC: &[u8; 8] = b"HEARTHS\x02";

    fn bytes(state: &State) -> Vec<u8> {
        let mut out = Vec::new();
        write(state, &mut out).unwrap();
        out
    }

    #[test]
    fn round_trip() {
        let state = sample_state();
        let back = read(&bytes(&state)[..], |_| Nowhere).unwrap().0;
        assert_eq!(bytes(&back), bytes(&state));
        assert_eq!(back.meta(), state.meta());
    }

    #[test]
    fn its_size_is_known_before_it_is_written() {
        let state = state_after((0..1000).map(|key| put(&format!("key {key}"), &[0; 20])));
        let (about, written) = (bytes_about(&state), bytes(&state).len() as u64);
        assert!(about.abs_diff(written) < written / 50, "{written} bytes, and not {about}");
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_found() {
        let good = bytes(&sample_state());
        for at in 0..good.len() {
            assert!(read(&good[..at], |_| Nowhere).is_err(), "cut at {at}");
            let mut damaged = good.clone();
            damaged[at] ^= 1 << (at % 8);
            assert!(read(&damaged[..], |_| Nowhere).is_err(), "flipped at {at}");
        }
    }

    #[test]
    fn a_missing_or_repeated_frame_is_found() {
        let good = bytes(&sample_state());
        let mut frames = Vec::new();
        let mut at = MAGIC.len();
        while at < good.len() {
            let end = at + 8 + u32::from_le_bytes(good[at..at + 4].try_into().unwrap()) as usize;
            frames.push(&good[at..end]);
            at = end;
        }
        for skipped in 1..frames.len() - 1 {
            let without: Vec<_> =
                frames.iter().enumerate().filter(|(i, _)| *i != skipped).map(|(_, f)| *f).collect();
            assert!(read(&[&MAGIC[..], &without.concat()].concat()[..], |_| Nowhere).is_err());
            let mut twice = frames.clone();
            twice.insert(skipped, frames[skipped]);
            assert!(read(&[&MAGIC[..], &twice.concat()].concat()[..], |_| Nowhere).is_err());
        }
    }
}
