//! Compares indexes with their rows.

use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::record::Record;

/// Checks that every ready index equals a rebuild from the `json` of its rows, and that none of
/// them violates it. Returns the number of entries.
pub(crate) fn compare_with_rebuild(
    state: &State,
    json: impl Fn(&Key, &Record) -> Vec<u8>,
) -> Result<usize, String> {
    let (everything, mut entries) = (RangeRequest::new(KeyRange::all()), 0);
    for index in state.indexes.iter().map(|index| &index.definition) {
        let Some(page) = state.index_range(index.internal_name(), &everything) else { continue };
        let mut rows = Vec::new();
        let records = state.scan_prefix(index.prefix()).map(|it| (Key::from(it.key()), it));
        for (key, record) in records.filter(|it| it.0.as_binary().is_none()) {
            let term = index.term(&json(&key, record));
            let term = term.map_err(|error| format!("{index} accepted {key}: {error}"))?;
            rows.extend(term.map(|term| (term, key, record)));
        }
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        let rebuilt = rows.iter().map(|(term, key, record)| (format!("{term}{key}"), *record));
        if rebuilt.ne(page.records.iter().map(|(position, it)| (position.to_string(), &**it))) {
            return Err(format!("{index} differs from a rebuild at revision {}", page.revision));
        }
        // `!` encodes null.
        let duplicate = rows.windows(2).find(|it| it[0].0 == it[1].0 && !it[0].0.contains('!'));
        if let Some([a, b]) = duplicate.filter(|_| index.is_unique()) {
            return Err(format!("{index} has the duplicates {} and {}", a.1, b.1));
        }
        entries += rows.len();
    }
    Ok(entries)
}
