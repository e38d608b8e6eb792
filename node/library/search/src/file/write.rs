//! Applies the changes of rows to the tables of the file.

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use hearthdb_state::command::key::Key;
use rusqlite::types::Value as SqlValue;
use rusqlite::{Connection, OptionalExtension, Statement, params_from_iter};
use serde_json::Value;

use super::ids::Block;
use super::postings::{self, PostingKey};
use super::{
    IndexSize, SKIPPED_SCOPE_ID, StoredRow, TERM_SEPARATOR, field_names, find_scope, row_id,
    split_row_id, term_names,
};
use crate::column::{INVALID, NULL};
use crate::definition::Definition;

/// Maximum number of skipped rows that are logged, and of invalid values.
const LOGGED_ROWS_MAX: u64 = 10;
/// The memory of changed postings at which they are written. A delete is small, but has all terms of its row.
const TOGGLED_BYTES_MAX: usize = 4 << 20;
/// The memory of a changed posting, besides its term.
const POSTING_BYTES: usize = 128;

/// The changes of one call. Those of `rows` are made at once, and the others by [`Batch::finish`].
pub(super) struct Batch<'a> {
    connection: &'a Connection,
    definition: &'a Definition,
    size: &'a mut IndexSize,
    invalid_values: &'a mut u64,
    scope_ids: BTreeMap<String, i64>,
    find_row: Statement<'a>,
    find_last_id: Statement<'a>,
    put_row: Statement<'a>,
    delete_row: Statement<'a>,
    /// The IDs that enter or leave each posting.
    toggled_ids: BTreeMap<PostingKey, Vec<u32>>,
    toggled_bytes: usize,
    /// For each position, the change in the number of rows that have its field.
    field_counts: BTreeMap<u8, i64>,
    deleted_texts: Vec<i64>,
    inserted_texts: Vec<(i64, Vec<String>)>,
    vacated_scopes: Vec<i64>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(
        connection: &'a Connection,
        definition: &'a Definition,
        size: &'a mut IndexSize,
        invalid_values: &'a mut u64,
    ) -> rusqlite::Result<Self> {
        let values = ", ?".repeat(definition.columns.len());
        let terms = term_names(definition);
        let prepare = |sql: &str| connection.prepare(sql);
        Ok(Self {
            find_row: prepare("SELECT * FROM rows WHERE terms0 = ?")?,
            find_last_id: prepare("SELECT id FROM rows WHERE id <= ? ORDER BY id DESC LIMIT 1")?,
            put_row: prepare(&format!(
                "REPLACE INTO rows (id, present, text_hash, {terms}) VALUES (?, ?, ?, ?{values})"
            ))?,
            delete_row: prepare("DELETE FROM rows WHERE id = ?")?,
            connection,
            definition,
            size,
            invalid_values,
            scope_ids: BTreeMap::new(),
            toggled_ids: BTreeMap::new(),
            toggled_bytes: 0,
            field_counts: BTreeMap::new(),
            deleted_texts: Vec::new(),
            inserted_texts: Vec::new(),
            vacated_scopes: Vec::new(),
        })
    }

    /// Puts or deletes a row. A batch can have only one change of each.
    pub(super) fn change(&mut self, key: &Key, json: Option<&Bytes>) -> anyhow::Result<()> {
        let name = key.get(self.definition.table.len()..).unwrap_or_default();
        let mut old = self.find_row.query_row([name], StoredRow::read).optional()?;
        let Some(json) = json else {
            return old.map_or(Ok(()), |old| self.remove(&old));
        };
        let value =
            serde_json::from_slice::<Value>(json).ok().filter(|_| str::from_utf8(key).is_ok());
        let scope = value.as_ref().and_then(|_| self.definition.scope(json));
        let scope_id = scope.map_or(Ok(SKIPPED_SCOPE_ID), |scope| self.scope_id(scope))?;
        if let Some(moved) = old.take_if(|old| split_row_id(old.id).0 != scope_id) {
            self.remove(&moved)?;
        }
        let id = match &old {
            Some(old) => old.id,
            None => self.add(key, scope_id, value.is_some())?,
        };
        let new = self.stored_row(id, name, key, json);
        if old.as_ref() == Some(&new) {
            return Ok(());
        }

        let blobs = iter::once(new.text_hash.to_vec()).chain(new.terms.iter().cloned());
        let values = [id.into(), new.present.into()].into_iter().chain(blobs.map(SqlValue::Blob));
        self.put_row.execute(params_from_iter(values))?;
        for (row, change) in old.iter().map(|old| (old, -1)).chain([(&new, 1)]) {
            self.toggle(row)?;
            row.count_fields(&mut self.field_counts, change);
        }
        if let Some(value) = value.filter(|_| scope_id != SKIPPED_SCOPE_ID)
            && old.as_ref().is_none_or(|old| old.text_hash != new.text_hash)
        {
            self.replace_text(id, old.is_some(), &value);
        }
        Ok(())
    }

    fn scope_id(&mut self, scope: String) -> rusqlite::Result<i64> {
        if let Some(id) = self.scope_ids.get(&scope) {
            return Ok(*id);
        }
        let insert = "INSERT INTO scopes (value) VALUES (?)";
        let id = match find_scope(self.connection, &scope)? {
            Some(id) => id,
            None => self.connection.prepare(insert)?.insert([&scope])?,
        };
        self.scope_ids.insert(scope, id);
        Ok(id)
    }

    /// Counts a new row, and returns its ID. If none is left, the error causes a build, which renumbers them.
    fn add(&mut self, key: &Key, scope_id: i64, is_json: bool) -> anyhow::Result<i64> {
        anyhow::ensure!(i32::try_from(scope_id).is_ok(), "the IDs of scopes are used up");
        let last_id = self.last_id(scope_id)?;
        anyhow::ensure!(last_id != Some(row_id(scope_id, u32::MAX)), "the IDs of rows are used up");
        self.size.rows += 1;
        if scope_id == SKIPPED_SCOPE_ID {
            self.size.skipped_rows += 1;
            if self.size.skipped_rows <= LOGGED_ROWS_MAX {
                let reason = match is_json {
                    true => "its scope is not a string, an integer or a boolean",
                    false => "it is not JSON",
                };
                self.warn(key, &format!("no search finds this row, because {reason}"));
            }
        }
        Ok(last_id.map_or(row_id(scope_id, 0), |id| id + 1))
    }

    /// Returns `None` if the scope has no rows.
    fn last_id(&mut self, scope_id: i64) -> rusqlite::Result<Option<i64>> {
        let id = self.find_last_id.query_row([row_id(scope_id, u32::MAX)], |row| row.get(0));
        Ok(id.optional()?.filter(|id| split_row_id(*id).0 == scope_id))
    }

    fn remove(&mut self, row: &StoredRow) -> anyhow::Result<()> {
        self.delete_row.execute([row.id])?;
        self.toggle(row)?;
        row.count_fields(&mut self.field_counts, -1);
        self.size.rows -= 1;
        match split_row_id(row.id).0 {
            SKIPPED_SCOPE_ID => self.size.skipped_rows -= 1,
            scope_id => {
                self.deleted_texts.push(row.id);
                self.vacated_scopes.push(scope_id);
            }
        }
        Ok(())
    }

    fn stored_row(&mut self, id: i64, name: &[u8], key: &Key, json: &[u8]) -> StoredRow {
        let mut all = vec![name.to_vec()];
        let mut present = 0;
        for (position, column) in self.definition.columns() {
            let terms = column.terms(json);
            present |= i64::from(terms != [NULL] || column.field.value(json).is_ok()) << position;
            if *self.invalid_values < LOGGED_ROWS_MAX && terms.iter().any(|term| term == INVALID) {
                *self.invalid_values += 1;
                let column = column.declared;
                self.warn(key, &format!("this row's value does not suit the column {column:?}"));
            }
            all.push(Vec::from_iter(terms.iter().map(String::as_bytes)).join(&TERM_SEPARATOR));
        }
        StoredRow { id, text_hash: self.definition.text_hash(json), present, terms: all }
    }

    fn warn(&self, key: &Key, message: &str) {
        tracing::warn!(index = %self.definition, key = %key.to_string_lossy(), "{message}");
    }

    /// Adds a row to its postings, or removes it. Doing both leaves a posting unchanged.
    fn toggle(&mut self, row: &StoredRow) -> rusqlite::Result<()> {
        let (scope_id, id) = split_row_id(row.id);
        for (position, term) in row.postings() {
            let key = (scope_id, position, term.to_vec(), Block::number_of(id));
            let ids = self.toggled_ids.entry(key).or_default();
            self.toggled_bytes +=
                if ids.is_empty() { POSTING_BYTES + term.len() } else { size_of_val(&id) };
            if ids.pop_if(|last| *last == id).is_none() {
                ids.push(id);
            }
            if self.toggled_bytes > TOGGLED_BYTES_MAX {
                postings::toggle(self.connection, &std::mem::take(&mut self.toggled_ids))?;
                self.toggled_bytes = 0;
            }
        }
        Ok(())
    }

    fn replace_text(&mut self, id: i64, has_text: bool, value: &Value) {
        let prefixes = self.definition.prefixes(split_row_id(id).0);
        self.deleted_texts.extend(has_text.then_some(id));
        self.inserted_texts.push((id, self.definition.tokens(value, &prefixes)));
    }

    pub(super) fn finish(mut self) -> rusqlite::Result<()> {
        postings::toggle(self.connection, &self.toggled_ids)?;
        self.write_field_counts()?;
        if !self.definition.fields.is_empty() {
            self.write_texts()?;
        }
        self.vacated_scopes.sort_unstable();
        self.vacated_scopes.dedup();
        for scope_id in std::mem::take(&mut self.vacated_scopes) {
            if self.last_id(scope_id)?.is_none() {
                self.connection.execute("DELETE FROM scopes WHERE id = ?", [scope_id])?;
            }
        }
        Ok(())
    }

    fn write_field_counts(&self) -> rusqlite::Result<()> {
        let mut add = self.connection.prepare(
            "INSERT INTO columns VALUES (?1, ?2)
             ON CONFLICT (position) DO UPDATE SET row_count = row_count + ?2",
        )?;
        for (position, change) in self.field_counts.iter().filter(|(_, change)| **change != 0) {
            add.execute((position, change))?;
        }
        Ok(())
    }

    /// FTS5 writes a new segment whenever the ID decreases, so this deletes in order and then inserts in order.
    fn write_texts(&mut self) -> rusqlite::Result<()> {
        let mut delete = self.connection.prepare("DELETE FROM words WHERE rowid = ?")?;
        self.deleted_texts.sort_unstable();
        for id in &self.deleted_texts {
            delete.execute([id])?;
        }
        let fields = field_names(self.definition);
        let values = ", ?".repeat(self.definition.fields.len());
        let sql = format!("INSERT INTO words (rowid, {fields}) VALUES (?{values})");
        let mut insert = self.connection.prepare(&sql)?;
        self.inserted_texts.sort_unstable_by_key(|(id, _)| *id);
        for (id, tokens) in self.inserted_texts.drain(..) {
            let tokens = tokens.into_iter().map(SqlValue::Text);
            insert.execute(params_from_iter(iter::once(id.into()).chain(tokens)))?;
        }
        Ok(())
    }
}
