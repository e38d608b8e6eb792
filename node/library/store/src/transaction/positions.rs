//! The positions of rows in an index.
//!
//! A write hides its row wherever the snapshot has it, and a put adds the row at its new position.

use bytes::Bytes;
use hearthdb_model::index::IndexDefinition;

use crate::transaction::Transaction;
use crate::transaction::change::Change;
use crate::transaction::overlay::{Overlay, row_key};
use crate::{Code, Entry, Error, Result};

#[cfg(test)]
thread_local! {
    /// The number of rows that [`index_position`] has parsed.
    pub(super) static PARSED_ROWS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns the position of a row, unless the index leaves it out.
pub(crate) fn index_position(
    index: &IndexDefinition,
    key: &str,
    json: &[u8],
) -> Result<Option<String>> {
    #[cfg(test)]
    PARSED_ROWS.set(PARSED_ROWS.get() + 1);
    let term = index.term(json).map_err(|reason| {
        let detail = format!("the value of {key:?} does not fit {index}: {reason}");
        Error::new(Code::InvalidBody, detail).private().with_index(index.name())
    })?;
    Ok(term.map(|term| term + key))
}

/// Replaces the position in the name of `entry` with its key.
pub(crate) fn to_row(index: &IndexDefinition, mut entry: Entry<Bytes>) -> Result<Entry<Bytes>> {
    let key_bytes = row_key(index, &entry.name)?.len();
    entry.name.drain(..entry.name.len() - key_bytes);
    Ok(entry)
}

impl Transaction {
    /// Computes the positions of the rows that were written since the last read of the index.
    pub(super) async fn place_rows(&self, overlay: &mut Overlay) -> Result<()> {
        let Some(index) = overlay.index.clone() else { return Ok(()) };
        while let Some(key) = overlay.unplaced.get_min().cloned() {
            let json = match overlay.change(&key).cloned() {
                Some(Change::Put(json, _)) => Some(json),
                Some(change) => {
                    change.apply(&key, self.snapshot.get(&key).await?)?.map(|it| it.value)
                }
                None => None,
            };
            let position = json.map(|json| index_position(&index, &key, &json)).transpose()?;
            overlay.place(&key, position.flatten());
        }
        Ok(())
    }
}
