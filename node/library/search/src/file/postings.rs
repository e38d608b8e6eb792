//! The table `postings`. A *posting* is a term of a column, with one [block](Block) of the rows that have it.
//!
//! A column such as a timestamp has a posting for each row, and a step of SQLite takes as long as decoding
//! dozens of them. A row of the table is therefore a *chunk* of consecutive postings of one column. Its key is
//! the term and the block of its last posting. A full chunk is split and an empty one deleted, but none is merged.
//!
//! In a chunk, a posting is the length of its term (4 bytes), the number of its block (4) and the length of that
//! (2), all little-endian, and then the term and the block.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter;

use rusqlite::types::FromSqlError;
use rusqlite::{Connection, OptionalExtension, Statement, params};

use super::ids::Block;

/// The size above which a chunk is split. SQLite moves a part of a row of over 1,000 bytes to another page.
const CHUNK_BYTES: usize = 880;
const HEADER_BYTES: usize = 10;

/// The scope, the position, the term and the block.
pub(super) type PostingKey = (i64, u8, Vec<u8>, u32);
/// The encoded blocks of a chunk, by their term and number.
type Postings<'a> = BTreeMap<(&'a [u8], u32), Cow<'a, [u8]>>;

/// Returns the terms and blocks of a chunk, in ascending order.
pub(super) fn decode(mut chunk: &[u8]) -> rusqlite::Result<Vec<(&[u8], Block<'_>)>> {
    let mut postings = Vec::with_capacity(32);
    while !chunk.is_empty() {
        postings.push(take_posting(&mut chunk).ok_or(FromSqlError::InvalidType)?);
    }
    Ok(postings)
}

fn take_posting<'a>(chunk: &mut &'a [u8]) -> Option<(&'a [u8], Block<'a>)> {
    let (term_bytes, rest) = chunk.split_first_chunk()?;
    let (number, rest) = rest.split_first_chunk()?;
    let (block_bytes, rest) = rest.split_first_chunk()?;
    let (term, rest) = rest.split_at_checked(u32::from_le_bytes(*term_bytes) as usize)?;
    let (encoded, rest) = rest.split_at_checked(u16::from_le_bytes(*block_bytes).into())?;
    *chunk = rest;
    Some((term, Block { number: u32::from_le_bytes(*number), encoded }))
}

/// Adds each of the IDs to its posting if it is absent, and removes it otherwise.
pub(super) fn toggle(
    connection: &Connection,
    toggled_ids: &BTreeMap<PostingKey, Vec<u32>>,
) -> rusqlite::Result<()> {
    const COLUMN: &str = "FROM postings WHERE scope_id = ? AND position = ?";
    let prepare = |sql: &str| connection.prepare(sql);
    let mut find_next = prepare(&format!(
        "SELECT term, block, chunk {COLUMN} AND (term, block) >= (?, ?) ORDER BY term, block LIMIT 1"
    ))?;
    let mut find_last = prepare(&format!(
        "SELECT term, block, chunk {COLUMN} ORDER BY term DESC, block DESC LIMIT 1"
    ))?;
    let mut delete = prepare(&format!("DELETE {COLUMN} AND term = ? AND block = ?"))?;
    let mut insert = prepare("INSERT INTO postings VALUES (?, ?, ?, ?, ?)")?;
    let read = |row: &rusqlite::Row<'_>| <(Vec<u8>, u32, Vec<u8>)>::try_from(row);

    let mut changes = toggled_ids.iter().filter(|(_, ids)| !ids.is_empty()).peekable();
    while let Some(first) = changes.next() {
        let (scope_id, position, term, number) = first.0;
        let column = (*scope_id, *position);
        let next =
            find_next.query_row(params![scope_id, position, term, number], read).optional()?;
        // The last chunk also takes the postings that follow it.
        let is_last = next.is_none();
        let old = if is_last { find_last.query_row(column, read).optional()? } else { next };
        let (last_term, last_number, chunk) = old.unwrap_or_default();
        delete.execute(params![scope_id, position, last_term, last_number])?;

        let mut postings = Postings::new();
        for (term, block) in decode(&chunk)? {
            postings.insert((term, block.number), Cow::Borrowed(block.encoded));
        }
        let is_within = |(scope_id, position, term, number): &PostingKey| {
            (*scope_id, *position) == column
                && (is_last || (term, number) <= (&last_term, &last_number))
        };
        let others = iter::from_fn(|| changes.next_if(|(key, _)| is_within(key)));
        for ((_, _, term, number), ids) in iter::once(first).chain(others) {
            let encoded = postings.entry((term.as_slice(), *number)).or_default();
            let toggled = Block { number: *number, encoded: encoded.as_ref() }.toggled(ids);
            *encoded = Cow::Owned(toggled);
        }
        postings.retain(|_, encoded| !encoded.is_empty());
        insert_chunks(&mut insert, column, &postings)?;
    }
    Ok(())
}

/// Makes chunks of similar size. If the first were filled, each later insert into it would split off a tiny one.
#[expect(clippy::cast_possible_truncation, reason = "a row and a block are far smaller")]
fn insert_chunks(
    insert: &mut Statement<'_>,
    (scope_id, position): (i64, u8),
    postings: &Postings<'_>,
) -> rusqlite::Result<()> {
    let sizes = postings.iter().map(|((term, _), block)| HEADER_BYTES + term.len() + block.len());
    let bytes: usize = sizes.sum();
    let chunk_bytes = bytes / bytes.div_ceil(CHUNK_BYTES).max(1);
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    for (index, ((term, number), block)) in postings.iter().enumerate() {
        chunk.extend((term.len() as u32).to_le_bytes());
        chunk.extend(number.to_le_bytes());
        chunk.extend((block.len() as u16).to_le_bytes());
        chunk.extend_from_slice(term);
        chunk.extend_from_slice(block);
        if chunk.len() >= chunk_bytes || index + 1 == postings.len() {
            insert.execute(params![scope_id, position, term, number, chunk])?;
            chunk.clear();
        }
    }
    Ok(())
}
