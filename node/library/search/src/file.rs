//! The SQLite file of one index. Everything here blocks on disk I/O.
//!
//! A transaction changes the rows and their revision together. A power loss may undo the latest ones, which
//! the watch then supplies again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use hearthdb_state::command::key::Key;
use rusqlite::types::Value as SqlValue;
use rusqlite::{Connection, OpenFlags, OptionalExtension, params, params_from_iter};
use serde_json::Value;

use crate::definition::Definition;
use crate::query::Query;
use crate::words;

/// Raise this whenever the tables change. Every index is then rebuilt.
const VERSION: u32 = 1;
const FILE_NAME: &str = "index.sqlite";
/// The weight of the first field in BM25. The others have 1.
const FIRST_FIELD_WEIGHT: u32 = 4;
/// Growth of the write-ahead log at which the writer waits for the readers, in order to empty it. SQLite
/// does so only when there are none.
const LOG_GROWTH_BYTES_MAX: u64 = 32 << 20;
/// Time for that wait. It is a little more than a search may take.
const READERS_TIMEOUT: Duration = Duration::from_millis(1200);
/// Maximum number of skipped rows that are logged.
const LOGGED_ROWS_MAX: u64 = 10;

/// The size of an index.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IndexSize {
    pub(crate) rows: u64,
    /// Those of `rows` whose key, JSON or scope is unreadable.
    pub(crate) skipped_rows: u64,
    pub(crate) disk_bytes: u64,
}

/// The only connection that changes the file.
pub(crate) struct Writer {
    connection: Connection,
    definition: Definition,
    log_path: PathBuf,
    /// The size of the write-ahead log after the last attempt to empty it.
    emptied_log_bytes: u64,
    pub(crate) size: IndexSize,
}

/// Returns everything besides the rows that the contents of a file depend on.
fn mark(definition: &Definition, cluster_id: u128) -> String {
    format!("{VERSION} {cluster_id:032x} {} {definition:?}", words::version())
}

fn connect(directory: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    let flags = flags | OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(directory.join(FILE_NAME), flags)?;
    // This also opens the write-ahead log, so the connection needs no path from now on.
    connection.execute_batch(
        "PRAGMA journal_mode = WAL;
         PRAGMA synchronous = NORMAL;
         PRAGMA journal_size_limit = 8388608;
         PRAGMA temp_store = MEMORY;
         SELECT count(*) FROM sqlite_schema;",
    )?;
    Ok(connection)
}

impl Writer {
    fn new(
        connection: Connection,
        directory: &Path,
        definition: Definition,
        size: IndexSize,
    ) -> anyhow::Result<Self> {
        connection.busy_timeout(READERS_TIMEOUT)?;
        let log_path = directory.join(format!("{FILE_NAME}-wal"));
        Ok(Self { connection, definition, log_path, emptied_log_bytes: 0, size })
    }

    /// Creates a file without rows and without a revision.
    pub(crate) fn create(
        directory: &Path,
        definition: Definition,
        cluster_id: u128,
    ) -> anyhow::Result<Self> {
        let connection = connect(directory, OpenFlags::SQLITE_OPEN_CREATE)?;
        // FTS5 keeps the words too. Without them, its scores depend on the rows that were deleted.
        connection.execute_batch(&format!(
            "BEGIN;
             CREATE TABLE meta (mark TEXT NOT NULL, revision INTEGER);
             CREATE TABLE scopes (id INTEGER PRIMARY KEY, value TEXT NOT NULL UNIQUE);
             CREATE TABLE rows (id INTEGER PRIMARY KEY, key BLOB NOT NULL UNIQUE, scope_id INTEGER);
             CREATE INDEX rows_by_scope ON rows (scope_id);
             CREATE VIRTUAL TABLE words USING fts5 ({}, tokenize = 'ascii');",
            column_names(&definition)
        ))?;
        connection.execute("INSERT INTO meta VALUES (?, NULL)", [mark(&definition, cluster_id)])?;
        Self::new(connection, directory, definition, IndexSize::default())
    }

    /// Opens and verifies an existing file, and returns its revision. The error says why it is of no use.
    pub(crate) fn open(
        directory: &Path,
        definition: Definition,
        cluster_id: u128,
    ) -> anyhow::Result<(Self, u64)> {
        ensure!(directory.join(FILE_NAME).try_exists()?, "it has no file");
        let connection = connect(directory, OpenFlags::empty())?;
        let found: String = connection.query_row("SELECT mark FROM meta", [], |row| row.get(0))?;
        ensure!(
            found == mark(&definition, cluster_id),
            "its file is from another cluster or release"
        );
        let revision = read_revision(&connection)?;
        ensure!(revision > 0, "its build was interrupted");
        verify(&connection)?;
        let size = IndexSize {
            rows: read_number(&connection, "SELECT count(*) FROM rows")?,
            skipped_rows: read_number(
                &connection,
                "SELECT count(*) FROM rows WHERE scope_id IS NULL",
            )?,
            disk_bytes: read_disk_bytes(&connection)?,
        };
        Ok((Self::new(connection, directory, definition, size)?, revision))
    }

    /// Puts or deletes rows. Readers see none of that until the [commit](Writer::commit).
    pub(crate) fn write(&mut self, changes: &[(Key, Option<Bytes>)]) -> rusqlite::Result<()> {
        let Self { connection, definition, size, .. } = self;
        if connection.is_autocommit() {
            connection.execute_batch("BEGIN")?;
        }
        let columns = column_names(definition);
        let prepare = |sql: &str| connection.prepare(sql);
        let mut find_scope = prepare("SELECT id FROM scopes WHERE value = ?")?;
        let mut find_row = prepare("SELECT id, scope_id FROM rows WHERE key = ?")?;
        let mut find_words = prepare(&format!("SELECT {columns} FROM words WHERE rowid = ?"))?;
        let mut insert_row = prepare("INSERT INTO rows (key, scope_id) VALUES (?, ?)")?;
        let mut delete_row = prepare("DELETE FROM rows WHERE id = ?")?;
        let mut vacated_scopes = Vec::new();
        let mut deleted_ids = Vec::new();
        let mut inserted_words = Vec::new();
        // Only the last change of a key counts.
        let mut last_changes = BTreeMap::new();
        last_changes.extend(changes.iter().map(|(key, json)| (key, json)));
        for (key, json) in last_changes {
            let json = json.as_deref();
            let row = json.filter(|_| str::from_utf8(key).is_ok());
            let row = row.and_then(|json| serde_json::from_slice::<Value>(json).ok());
            let mut scope_id = None;
            let mut words = Vec::new();
            if let Some(row) = &row
                && let Some(scope) = definition.scope(row)
            {
                let id = match find_scope.query_row([&scope], |row| row.get(0)).optional()? {
                    Some(id) => id,
                    None => prepare("INSERT INTO scopes (value) VALUES (?)")?.insert([&scope])?,
                };
                scope_id = Some(id);
                words = definition.columns(row, &definition.word_prefix(id));
            }

            let old = find_row.query_row([&**key], |row| <(i64, Option<i64>)>::try_from(row));
            if let Some((id, old_scope_id)) = old.optional()? {
                let read_words =
                    |row: &rusqlite::Row<'_>| (0..words.len()).map(|it| row.get(it)).collect();
                if scope_id.is_some()
                    && scope_id == old_scope_id
                    && find_words.query_row::<Vec<String>, _, _>([id], read_words)? == words
                {
                    continue;
                }
                delete_row.execute([id])?;
                deleted_ids.push(id);
                vacated_scopes.extend(old_scope_id.filter(|old| Some(*old) != scope_id));
                size.rows -= 1;
                size.skipped_rows -= u64::from(old_scope_id.is_none());
            }
            if json.is_none() {
                continue;
            }

            let id = insert_row.insert(params![&**key, scope_id])?;
            size.rows += 1;
            if scope_id.is_some() {
                inserted_words.push((id, words));
            } else {
                size.skipped_rows += 1;
                if size.skipped_rows <= LOGGED_ROWS_MAX {
                    let reason = match row {
                        Some(_) => "its scope is not a string, an integer or a boolean",
                        None => "it is not JSON",
                    };
                    tracing::warn!(
                        index = %definition,
                        key = %key.to_string_lossy(),
                        "no search finds this row, because {reason}"
                    );
                }
            }
        }
        replace_words(connection, definition, deleted_ids, inserted_words)?;
        vacated_scopes.sort_unstable();
        vacated_scopes.dedup();
        for id in vacated_scopes {
            connection.execute(
                "DELETE FROM scopes WHERE id = ?1 AND NOT EXISTS (SELECT 1 FROM rows WHERE scope_id = ?1)",
                [id],
            )?;
        }
        Ok(())
    }

    /// Records that the file has the rows of `revision`. Without one, a restart discards the file.
    pub(crate) fn commit(&mut self, revision: Option<u64>) -> anyhow::Result<()> {
        self.connection
            .execute("UPDATE meta SET revision = ?", [revision.map(u64::cast_signed)])?;
        if !self.connection.is_autocommit() {
            self.connection.execute_batch("COMMIT")?;
        }
        let mut log_bytes = self.log_path.metadata()?.len();
        if log_bytes > self.emptied_log_bytes + LOG_GROWTH_BYTES_MAX {
            self.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
            log_bytes = self.log_path.metadata()?.len();
            self.emptied_log_bytes = log_bytes;
        }
        self.emptied_log_bytes = self.emptied_log_bytes.min(log_bytes);
        self.size.disk_bytes = read_disk_bytes(&self.connection)? + log_bytes;
        Ok(())
    }
}

/// FTS5 writes a new segment whenever the ID decreases, so this deletes in order and then inserts in order.
fn replace_words(
    connection: &Connection,
    definition: &Definition,
    mut deleted_ids: Vec<i64>,
    inserted_words: Vec<(i64, Vec<String>)>,
) -> rusqlite::Result<()> {
    let mut delete = connection.prepare("DELETE FROM words WHERE rowid = ?")?;
    deleted_ids.sort_unstable();
    for id in deleted_ids {
        delete.execute([id])?;
    }
    let columns = column_names(definition);
    let values = ", ?".repeat(definition.fields.len());
    let mut insert =
        connection.prepare(&format!("INSERT INTO words (rowid, {columns}) VALUES (?{values})"))?;
    for (id, words) in inserted_words {
        let words = words.into_iter().map(SqlValue::Text);
        insert.execute(params_from_iter([id.into()].into_iter().chain(words)))?;
    }
    Ok(())
}

/// Opens a connection for [`find`] or [`verify`].
pub(crate) fn open_reader(directory: &Path) -> rusqlite::Result<Connection> {
    connect(directory, OpenFlags::empty())
}

/// Returns the revision of the file, and the keys of its best `limit` matches at that revision.
pub(crate) fn find(
    connection: &mut Connection,
    definition: &Definition,
    scope: &str,
    query: &Query,
    limit: usize,
) -> rusqlite::Result<(u64, Vec<Vec<u8>>)> {
    let transaction = connection.transaction()?;
    let revision = read_revision(&transaction)?;
    let sql = "SELECT id FROM scopes WHERE value = ?";
    let scope_id = transaction.query_row(sql, [scope], |row| row.get(0)).optional()?;
    let Some(expression) = scope_id.and_then(|id| query.to_fts(&definition.word_prefix(id))) else {
        return Ok((revision, Vec::new()));
    };
    // The IDs differ between nodes, so only the key can order equal scores.
    let mut statement = transaction.prepare(&format!(
        "SELECT key FROM words CROSS JOIN rows ON rows.id = words.rowid WHERE words MATCH ?
         ORDER BY bm25(words, {FIRST_FIELD_WEIGHT}), key LIMIT {limit}"
    ))?;
    let keys = statement.query_map([expression], |row| row.get(0))?;
    Ok((revision, keys.collect::<Result<_, _>>()?))
}

/// Reads the whole file. SQLite has no checksums, but this compares each of its indexes with its table.
pub(crate) fn verify(connection: &Connection) -> anyhow::Result<()> {
    // FTS5 checks the list of segments that this connection has cached, and only a read of its table
    // refreshes that list. The transaction keeps it current until the check ends.
    let transaction = connection.unchecked_transaction()?;
    transaction.query_row("SELECT rowid FROM words LIMIT 1", [], |_| Ok(())).optional()?;
    let result: String =
        transaction.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    ensure!(result == "ok", "its file is damaged: {result}");
    Ok(())
}

fn column_names(definition: &Definition) -> String {
    Vec::from_iter((0..definition.fields.len()).map(|number| format!("field{number}"))).join(", ")
}

/// Returns 0 if there is none.
fn read_revision(connection: &Connection) -> rusqlite::Result<u64> {
    read_number(connection, "SELECT coalesce(revision, 0) FROM meta")
}

fn read_disk_bytes(connection: &Connection) -> rusqlite::Result<u64> {
    let pages = read_number(connection, "PRAGMA page_count")?;
    Ok(pages * read_number(connection, "PRAGMA page_size")?)
}

fn read_number(connection: &Connection, sql: &str) -> rusqlite::Result<u64> {
    connection.query_row(sql, [], |row| row.get(0)).map(i64::cast_unsigned)
}

#[test]
fn overlapping_readers_do_not_let_the_log_grow() {
    use std::sync::mpsc::{RecvTimeoutError, channel};

    let directory = tempfile::tempdir().unwrap();
    let definition = Definition { table: String::new(), fields: &["text"], scope_field: None };
    let mut writer = Writer::create(directory.path(), definition, 0).unwrap();
    writer.commit(None).unwrap();
    // Only this test's own rule can empty the log, and it waits for as long as the reader needs.
    writer.connection.execute_batch("PRAGMA wal_autocheckpoint = 0").unwrap();
    writer.connection.busy_timeout(Duration::from_secs(60)).unwrap();
    let reader = open_reader(directory.path()).unwrap();
    let (running, ended) = channel::<()>();
    let reading = std::thread::spawn(move || {
        loop {
            reader.execute_batch("BEGIN; SELECT * FROM meta").unwrap();
            if ended.recv_timeout(Duration::from_millis(20)) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            reader.execute_batch("COMMIT").unwrap();
        }
    });
    for _ in 0..50 {
        let sql = "REPLACE INTO scopes VALUES (1, randomblob(500000))";
        writer.connection.execute_batch(sql).unwrap();
        writer.commit(None).unwrap();
        assert!(writer.size.disk_bytes < LOG_GROWTH_BYTES_MAX + (4 << 20));
    }
    drop(running);
    reading.join().unwrap();
}

#[test]
fn a_used_connection_tells_later_writes_from_damage() {
    let directory = tempfile::tempdir().unwrap();
    let definition = Definition { table: String::new(), fields: &["text"], scope_field: None };
    let mut writer = Writer::create(directory.path(), definition, 0).unwrap();
    writer.commit(None).unwrap();
    let reader = open_reader(directory.path()).unwrap();
    verify(&reader).unwrap();
    // The deletes leave an empty table, whose read returns no row.
    for json in [Some(Bytes::from(r#"{"text":"raft"}"#)), None, Some(r#"{"text":"log"}"#.into())] {
        for key in ["a", "b", "c"] {
            writer.write(&[(key.into(), json.clone())]).unwrap();
            writer.commit(Some(1)).unwrap();
            verify(&reader).unwrap();
        }
    }
    writer.connection.execute_batch("UPDATE words_content SET c0 = 'other'").unwrap();
    let error = verify(&reader).unwrap_err().to_string();
    assert!(error.contains("its file is damaged"), "{error}");
}
