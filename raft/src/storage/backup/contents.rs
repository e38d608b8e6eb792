//! The body of a backup: the items of a complete state, without the cluster membership.

use std::io::{self, Read, Write};
use std::sync::Arc;

use crate::state::contents::State;
use crate::storage::snapshot::items;
use crate::storage::snapshot::items::{ItemReader, ItemSink, ItemV1, ItemWriter, StreamKind};
use crate::storage::snapshot::restore::StateBuilder;
use crate::threads::throttle::{Throttle, ThrottleControl};

/// Size of the chunks in which items are written. Throttling applies after each chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// Writes `state` to `out`, throttled to a 50 % duty cycle.
///
/// # Errors
/// Returns any error from `out`.
pub(crate) fn write(state: &State, out: &mut impl Write) -> io::Result<()> {
    let throttle_control = ThrottleControl::default();
    let buffered = io::BufWriter::with_capacity(
        CHUNK_BYTES,
        ThrottledWriter {
            out,
            throttle: Throttle::new(&throttle_control),
        },
    );
    let mut writer = ItemWriter::new(buffered, StreamKind::Backup)?;
    let state = State {
        membership: Arc::default(),
        ..state.clone()
    };
    writer.put(&ItemV1::meta(&state))?;
    for entry in items::entries(&state, items::START) {
        entry.write_to(&mut writer)?;
    }
    writer.finish()?.flush()
}

/// Verifies the entire output of [`write()`], holding one item in memory at a time.
///
/// # Errors
/// Returns `InvalidData` with the offset if the data is corrupt or truncated, or any error from
/// `input`.
pub(crate) fn check(input: impl Read) -> io::Result<()> {
    let mut reader = ItemReader::new(input, StreamKind::Backup)?;
    reader.read_meta()?;
    while reader.next_item()?.is_some() {}
    Ok(())
}

/// Reads the state from the output of [`write()`].
///
/// # Errors
/// See [`check`].
pub(crate) fn read(input: impl Read) -> io::Result<State> {
    let mut reader = ItemReader::new(input, StreamKind::Backup)?;
    let meta = reader.read_meta()?;
    let mut builder = StateBuilder::default();
    while let Some(item) = reader.next_item()? {
        builder.add(item)?;
    }
    builder.finish(&meta)
}

/// A writer that applies throttling after each write.
struct ThrottledWriter<'a, W> {
    out: &'a mut W,
    throttle: Throttle<'a>,
}

impl<W: Write> Write for ThrottledWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.throttle.pause();
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
