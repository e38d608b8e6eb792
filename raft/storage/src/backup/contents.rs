//! The body of a backup: the items of a complete state with all values inline, and without the
//! cluster membership or the history.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Instant;

use hearthdb_io::threads::throttle::{Activity, Throttle, ThrottleControl};
use hearthdb_state::mvcc::values::read_stored_values;
use hearthdb_state::snapshot::items::{
    self, ItemKindV1, ItemReader, ItemSink, ItemV2, ItemWriter, MetaV3, StreamKind,
};
use hearthdb_state::snapshot::restore::StateBuilder;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::History;
use hearthdb_state::state::record::{INLINE_VALUE_BYTES_MAX, Metadata, PinnedRecord, Record};

/// Size of the chunks in which items are written. Throttling applies after each chunk.
const CHUNK_BYTES: usize = 256 << 10;

/// Writes `state` to `out`, throttled to a 50 % duty cycle while there is `activity`.
///
/// # Errors
/// Returns any error from `out`, and fails if a value cannot be read or is corrupt.
pub(super) fn write(state: &State, activity: &Activity, out: &mut impl Write) -> io::Result<()> {
    let throttle_control = ThrottleControl::default();
    let buffered = io::BufWriter::with_capacity(
        CHUNK_BYTES,
        ThrottledWriter {
            out,
            throttle: Throttle::new(&throttle_control),
            is_busy: activity.observer(),
        },
    );
    let mut writer = ItemWriter::new(buffered, StreamKind::Backup)?;
    writer.put(&ItemV2::meta(&State {
        membership: Arc::default(),
        history: History::default(),
        ..state.clone()
    }))?;
    let (mut read_value, mut value) = (state.value_reader(), Vec::new());
    let mut keys = state.keys.iter();
    let batches = std::iter::from_fn(|| {
        let (mut batch, mut pinned, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < CHUNK_BYTES
            && let Some((key, record)) = keys.next()
        {
            bytes += size_of::<PinnedRecord>() + record.value_bytes();
            batch.push((key, record));
            pinned.push(state.pin_record(key, record));
        }
        (bytes > 0).then(|| batch.into_iter().zip(read_stored_values(&pinned)))
    });
    for ((key, record), stored) in batches.flatten() {
        value.clear();
        if stored.is_none() {
            read_value(key, record, &mut value)?;
        }
        if record.is_small_but_stored() {
            writer.put(&ItemV2::StoredValue)?;
        }
        if !record.encoded_terms().is_empty() {
            writer.put(&ItemV2::Terms(record.encoded_terms()))?;
        }
        writer.put(&ItemV2::KeyWithValue {
            key,
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            expires_at_ms: record.expiry(),
            content_type: &record.content_type,
            value: stored.as_deref().unwrap_or(&value),
        })?;
    }
    for entry in items::entries(state, (ItemKindV1::Ages, b"".as_slice())) {
        entry.write_to(&mut writer)?;
    }
    writer.finish()?.flush()
}

/// Passes each item of a body to `visit`, holding one in memory at a time. Returns the metadata.
///
/// # Errors
/// Reports corruption with the offset if the data is corrupt or truncated, or any error from
/// `input` or `visit`.
pub(super) fn read_items(
    input: impl Read,
    mut visit: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<MetaV3> {
    let mut reader = ItemReader::new(input, StreamKind::Backup)?;
    let meta = reader.read_meta()?;
    while let Some(item) = reader.next_item()? {
        visit(item)?;
    }
    Ok(meta)
}

/// Reads the state from a body. `import` creates each record, usually with
/// [`Record::import`]. The state has no history, so it cannot read large values until it receives
/// the log that holds them.
///
/// # Errors
/// See [`read_items`]. Also reports corruption if the state does not match its metadata.
pub(super) fn read_state(
    input: impl Read,
    mut import: impl FnMut(&[u8], Metadata, &[u8], usize) -> io::Result<Record>,
) -> io::Result<State> {
    let (mut builder, mut inline_bytes_max) = (StateBuilder::default(), INLINE_VALUE_BYTES_MAX);
    let mut terms = Vec::new();
    let meta = read_items(input, |item| {
        match item {
            ItemV2::StoredValue => inline_bytes_max = 0,
            ItemV2::Terms(next) => next.clone_into(&mut terms),
            ItemV2::KeyWithValue {
                key,
                revision,
                created_revision,
                version,
                expires_at_ms,
                content_type,
                value,
            } => {
                let content_type = content_type.into();
                let metadata =
                    Metadata::new(content_type, revision, created_revision, version, expires_at_ms);
                let record = import(key, metadata, value, inline_bytes_max)?;
                builder.add_key(key, record.with_terms(&terms));
                inline_bytes_max = INLINE_VALUE_BYTES_MAX;
                terms.clear();
            }
            _ => builder.add_list_or_response(item)?,
        }
        Ok(())
    })?;
    builder.finish(&meta, History::default())
}

/// A writer that applies throttling after each write, unless the node is idle.
struct ThrottledWriter<'a, W, F> {
    out: &'a mut W,
    throttle: Throttle<'a>,
    is_busy: F,
}

impl<W: Write, F: FnMut(Instant) -> bool> Write for ThrottledWriter<'_, W, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        if (self.is_busy)(Instant::now()) {
            self.throttle.pause();
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
