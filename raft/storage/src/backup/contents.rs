//! The body of a backup: the items of a complete state with all values inline, and without the
//! cluster membership or the history.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Instant;

use hearthdb_io::threads::throttle::{Activity, Throttle, ThrottleControl};
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::values::read_stored_values;
use hearthdb_state::snapshot::items::{
    self, ItemKindV1, ItemReader, ItemSink, ItemV2, ItemWriter, MetaV3, Position, StreamKind,
};
use hearthdb_state::snapshot::restore::StateBuilder;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::History;
use hearthdb_state::state::record::{INLINE_VALUE_BYTES_MAX, Metadata, Record};

use crate::held_views::HeldView;

/// Size of the chunks in which items are written. Throttling applies after each chunk.
const CHUNK_BYTES: usize = 256 << 10;

/// Encodes into memory, so that no view is kept while the output blocks.
type Encoder = ItemWriter<Vec<u8>>;

/// Writes `view` to `out`, throttled to a 50 % duty cycle while there is `activity`. Drops the keys from
/// the view as it goes.
///
/// # Errors
/// Returns any error from `out`, and fails if a value cannot be read or is corrupt, or if the view is
/// taken away.
pub(super) fn write(view: &HeldView, activity: &Activity, out: &mut impl Write) -> io::Result<()> {
    let throttle_control = ThrottleControl::default();
    let mut throttle = Throttle::new(&throttle_control);
    let mut is_busy = activity.observer();
    let mut write_chunk = |encoder: &mut Encoder| {
        out.write_all(encoder.get_mut())?;
        encoder.get_mut().clear();
        if is_busy(Instant::now()) {
            throttle.pause();
        }
        io::Result::Ok(())
    };
    let mut encoder = ItemWriter::new(Vec::new(), StreamKind::Backup)?;
    let (membership, history) = (Arc::default(), History::default());
    encoder.put(&ItemV2::meta(&State { membership, history, ..view.get()? }))?;

    let mut next_key = Some(Key::default());
    while let Some(start) = next_key {
        view.update(|state| state.keys.release_before(&start));
        next_key = encode_keys(&view.get()?, start, &mut encoder)?;
        write_chunk(&mut encoder)?;
    }
    let mut next_position = Some((ItemKindV1::Ages, Key::default()));
    while let Some((kind, name)) = next_position {
        next_position = encode_other_items(&view.get()?, (kind, &name), &mut encoder)?;
        write_chunk(&mut encoder)?;
    }
    out.write_all(&encoder.finish()?)?;
    out.flush()
}

/// Encodes a chunk of the keys from `start` on, and returns the next key.
fn encode_keys(state: &State, start: Key, encoder: &mut Encoder) -> io::Result<Option<Key>> {
    let mut rest = state.range(&KeyRange { start, end: None });
    let (mut records, mut bytes) = (Vec::new(), 0);
    while bytes < CHUNK_BYTES
        && let Some(record) = rest.next()
    {
        bytes += size_of::<ItemV2<'_>>() + record.key().len() + record.value_bytes();
        records.push(state.pin_record(record));
    }
    let (mut read_value, mut value) = (state.value_reader(), Vec::new());
    for (record, stored) in records.iter().zip(read_stored_values(&records)) {
        value.clear();
        if stored.is_none() {
            read_value(record, &mut value)?;
        }
        if record.is_small_but_stored() {
            encoder.put(&ItemV2::StoredValue)?;
        }
        if !record.encoded_terms().is_empty() {
            encoder.put(&ItemV2::Terms(record.encoded_terms()))?;
        }
        encoder.put(&ItemV2::KeyWithValue {
            key: record.key(),
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            expires_at_ms: record.expiry(),
            content_type: record.content_type(),
            value: stored.as_deref().unwrap_or(&value),
        })?;
    }
    Ok(rest.next().map(|record| record.key().into()))
}

/// Encodes a chunk of the age lists and cached responses from `start` on, and returns the next position.
fn encode_other_items(
    state: &State,
    start: Position<'_>,
    encoder: &mut Encoder,
) -> io::Result<Option<(ItemKindV1, Key)>> {
    for entry in items::entries(state, start) {
        if encoder.get_mut().len() >= CHUNK_BYTES {
            let (kind, name) = entry.position();
            return Ok(Some((kind, name.into())));
        }
        entry.write_to(encoder)?;
    }
    Ok(None)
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
                builder.add_key(record.with_terms(&terms));
                inline_bytes_max = INLINE_VALUE_BYTES_MAX;
                terms.clear();
            }
            _ => builder.add_list_or_response(item)?,
        }
        Ok(())
    })?;
    builder.finish(&meta, History::default())
}
