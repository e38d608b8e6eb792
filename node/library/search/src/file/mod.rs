//! The SQLite file of one index. Everything here blocks on disk I/O.
//!
//! A transaction changes the rows and their revision together. A power loss may undo the latest ones, which
//! the watch then supplies again.
//!
//! | Table | Contents |
//! |---|---|
//! | `meta` | What the file was made from, and its revision |
//! | `scopes` | An ID for each scope |
//! | `rows` | The [terms](StoredRow) of each row. Its ID is that of its scope, and 32 bits for the row |
//! | `columns` | For each column, the number of rows that have its field |
//! | `postings` | For each term in each column of each scope, a [bitmap](ids) of the rows that have it, in [chunks](postings) |
//! | `words` | The FTS5 index of the fields with text, if there are any |

mod ids;
mod pager;
mod postings;
mod scope;
pub(crate) mod select;
mod write;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use hearthdb_state::command::key::Key;
use rusqlite::{Connection, OpenFlags, OptionalExtension};

use crate::definition::{Definition, NAME_POSITION};
use crate::file::write::Batch;
use crate::words;

/// Raise this whenever the tables change. Every index is then rebuilt.
const VERSION: u32 = 4;
const FILE_NAME: &str = "index.sqlite";
/// Growth of the write-ahead log at which the writer waits for the readers, in order to empty it. SQLite
/// does so only when there are none.
const LOG_GROWTH_BYTES_MAX: u64 = 32 << 20;
/// Time for that wait. It is a little more than a search may take.
const READERS_TIMEOUT: Duration = Duration::from_millis(1200);
/// The scope of the rows that no search finds. They have neither postings nor words.
const SKIPPED_SCOPE_ID: i64 = 0;
/// Every row has the empty term at this position.
const EVERY_ROW_POSITION: u8 = u8::MAX;
/// Stands between the terms of a list. It does not occur in UTF-8.
const TERM_SEPARATOR: u8 = 0xff;

/// A row of the table `rows`.
#[derive(Debug, PartialEq, Eq)]
struct StoredRow {
    id: i64,
    /// See [`Definition::text_hash`].
    text_hash: [u8; 16],
    /// A bit for the position of each column whose field the row has, even if that is null.
    present: i64,
    /// For each position, the terms with separators between them. The first is the name.
    terms: Vec<Vec<u8>>,
}

impl StoredRow {
    fn read(row: &rusqlite::Row<'_>) -> rusqlite::Result<Self> {
        let terms = (3..row.as_ref().column_count()).map(|index| row.get(index));
        Ok(Self {
            id: row.get(0)?,
            text_hash: row.get(1)?,
            present: row.get(2)?,
            terms: terms.collect::<Result<_, _>>()?,
        })
    }

    /// Adds `change` to the count of each column whose field this row has.
    fn count_fields(&self, counts: &mut BTreeMap<u8, i64>, change: i64) {
        let positions = (NAME_POSITION..EVERY_ROW_POSITION).take(self.terms.len());
        for position in positions.filter(|position| self.present & (1 << position) != 0) {
            *counts.entry(position).or_default() += change;
        }
    }

    /// Returns the position and the term of each posting that has this row.
    fn postings(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let columns = (NAME_POSITION..EVERY_ROW_POSITION).zip(&self.terms);
        let terms = columns
            .flat_map(|(position, terms)| split_terms(terms).map(move |term| (position, term)));
        let is_skipped = split_row_id(self.id).0 == SKIPPED_SCOPE_ID;
        terms.chain([(EVERY_ROW_POSITION, &b""[..])]).filter(move |_| !is_skipped)
    }
}

fn split_terms(terms: &[u8]) -> impl Iterator<Item = &[u8]> {
    terms.split(|byte| *byte == TERM_SEPARATOR)
}

fn row_id(scope_id: i64, id: u32) -> i64 {
    (scope_id << 32) | i64::from(id)
}

/// The inverse of [`row_id`].
#[expect(clippy::cast_possible_truncation, reason = "the low half is wanted")]
fn split_row_id(row_id: i64) -> (i64, u32) {
    (row_id >> 32, row_id as u32)
}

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
    /// The number of values without a term that have been logged.
    invalid_values: u64,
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
        // Searches wait while a checkpoint syncs, so there is one for 16 MB instead of 4. The cache has 8 MB.
        connection.execute_batch("PRAGMA wal_autocheckpoint = 4000; PRAGMA cache_size = -8000")?;
        let log_path = directory.join(format!("{FILE_NAME}-wal"));
        Ok(Self { connection, definition, log_path, emptied_log_bytes: 0, size, invalid_values: 0 })
    }

    /// Creates a file without rows and without a revision.
    pub(crate) fn create(
        directory: &Path,
        definition: Definition,
        cluster_id: u128,
    ) -> anyhow::Result<Self> {
        let connection = connect(directory, OpenFlags::SQLITE_OPEN_CREATE)?;
        connection.execute_batch(&format!(
            "BEGIN;
             CREATE TABLE meta (mark TEXT NOT NULL, revision INTEGER);
             CREATE TABLE scopes (id INTEGER PRIMARY KEY, value TEXT NOT NULL UNIQUE);
             CREATE TABLE rows (id INTEGER PRIMARY KEY, text_hash, present, {}, UNIQUE (terms0));
             CREATE TABLE columns (position INTEGER PRIMARY KEY, row_count);
             CREATE TABLE postings (
                 scope_id, position, term, block, chunk, PRIMARY KEY (scope_id, position, term, block)
             ) WITHOUT ROWID;",
            term_names(&definition)
        ))?;
        if !definition.fields.is_empty() {
            // FTS5 keeps the words too. Without them, its scores depend on the rows that were deleted.
            connection.execute_batch(&format!(
                "CREATE VIRTUAL TABLE words USING fts5 ({}, tokenize = 'ascii')",
                field_names(&definition)
            ))?;
        }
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
                &format!(
                    "SELECT count(*) FROM rows WHERE id < {}",
                    row_id(SKIPPED_SCOPE_ID + 1, 0)
                ),
            )?,
            disk_bytes: read_disk_bytes(&connection)?,
        };
        Ok((Self::new(connection, directory, definition, size)?, revision))
    }

    /// Puts or deletes rows. Readers see none of that until the [commit](Writer::commit).
    pub(crate) fn write(&mut self, changes: &[(Key, Option<Bytes>)]) -> anyhow::Result<()> {
        let Self { connection, definition, size, invalid_values, .. } = self;
        if connection.is_autocommit() {
            connection.execute_batch("BEGIN")?;
        }
        // Only the last change of a key counts.
        let mut last_changes = BTreeMap::new();
        last_changes.extend(changes.iter().map(|(key, json)| (key, json)));
        let mut batch = Batch::new(connection, definition, size, invalid_values)?;
        for (key, json) in last_changes {
            batch.change(key, json.as_ref())?;
        }
        Ok(batch.finish()?)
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

/// Opens a connection for [`select::select`] or [`verify`].
pub(crate) fn open_reader(directory: &Path) -> rusqlite::Result<Connection> {
    connect(directory, OpenFlags::empty())
}

/// Reads the whole file. SQLite has no checksums, but this compares each index with its table.
pub(crate) fn verify(connection: &Connection) -> anyhow::Result<()> {
    // FTS5 checks the list of segments that this connection has cached, and only a read of its table
    // refreshes that list. The transaction keeps it current until the check ends.
    let transaction = connection.unchecked_transaction()?;
    if read_number(&transaction, "SELECT count(*) FROM sqlite_schema WHERE name = 'words'")? > 0 {
        transaction.query_row("SELECT rowid FROM words LIMIT 1", [], |_| Ok(())).optional()?;
    }
    let result: String =
        transaction.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    ensure!(result == "ok", "its file is damaged: {result}");
    ensure!(
        columns_match_rows(&transaction)?,
        "its file is damaged: a column differs from its rows"
    );
    Ok(())
}

/// `rows` and `postings` must have the same triples of a row, a position and a term, whose hashes then cancel
/// out. So must the counts in `columns`.
fn columns_match_rows(connection: &Connection) -> rusqlite::Result<bool> {
    let mut counts = connection.prepare("SELECT * FROM columns")?;
    let counts = counts.query_map([], |row| <(u8, i64)>::try_from(row))?;
    let mut counts = counts.collect::<Result<BTreeMap<_, _>, _>>()?;
    let hasher = RandomState::new();
    let mut difference = 0;
    let mut toggle = |triple: (i64, u8, &[u8])| difference ^= hasher.hash_one(triple);
    for row in connection.prepare("SELECT * FROM rows")?.query_map([], StoredRow::read)? {
        let row = row?;
        row.count_fields(&mut counts, -1);
        row.postings().for_each(|(position, term)| toggle((row.id, position, term)));
    }
    let mut chunks = connection.prepare("SELECT * FROM postings")?;
    let mut chunks = chunks.query([])?;
    while let Some(chunk) = chunks.next()? {
        let scope_id = chunk.get(0)?;
        let position = chunk.get(1)?;
        let key = (chunk.get_ref(2)?.as_blob()?, chunk.get::<_, u32>(3)?);
        let postings = postings::decode(chunk.get_ref(4)?.as_blob()?)?;
        if postings.last().map(|(term, block)| (*term, block.number)) != Some(key) {
            return Ok(false);
        }
        for (term, block) in postings {
            block.ids().for_each(|id| toggle((row_id(scope_id, id), position, term)));
        }
    }
    Ok(difference == 0 && counts.values().all(|count| *count == 0))
}

fn count_rows_with_field(connection: &Connection, position: u8) -> rusqlite::Result<i64> {
    let sql = "SELECT row_count FROM columns WHERE position = ?";
    Ok(connection.query_row(sql, [position], |row| row.get(0)).optional()?.unwrap_or(0))
}

fn find_scope(connection: &Connection, scope: &str) -> rusqlite::Result<Option<i64>> {
    let sql = "SELECT id FROM scopes WHERE value = ?";
    connection.query_row(sql, [scope], |row| row.get(0)).optional()
}

/// Returns the columns of the table `words`.
fn field_names(definition: &Definition) -> String {
    Vec::from_iter((0..definition.fields.len()).map(|number| format!("field{number}"))).join(", ")
}

/// Returns the columns of the table `rows` that have terms.
fn term_names(definition: &Definition) -> String {
    let positions = 0..=definition.columns.len();
    Vec::from_iter(positions.map(|position| format!("terms{position}"))).join(", ")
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
    let definition = Definition { fields: &["text"], ..Definition::default() };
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
    let definition = Definition { fields: &["text"], ..Definition::default() };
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

#[test]
fn chunks_grow_split_and_vanish() {
    use rand::RngExt;

    let random = &mut hearthdb_testkit::seed::rng(7);
    let directory = tempfile::tempdir().unwrap();
    let definition = Definition { columns: &["title"], ..Definition::default() };
    let mut writer = Writer::create(directory.path(), definition, 0).unwrap();
    let chunks =
        |it: &Writer| read_number(&it.connection, "SELECT count(*) FROM postings").unwrap();
    for _ in 0..30 {
        let changes = (0..random.random_range(1..100)).map(|_| {
            let title = "long".repeat(if random.random_bool(0.02) { 300 } else { 0 });
            let json = format!(r#"{{"title":"{}{title}"}}"#, random.random_range(0..300));
            let key = format!("{}", random.random_range(0..500));
            (key.as_str().into(), random.random_bool(0.8).then(|| json.into()))
        });
        writer.write(&Vec::from_iter(changes)).unwrap();
        writer.commit(Some(1)).unwrap();
        verify(&writer.connection).unwrap();
    }
    assert!((10..writer.size.rows / 2).contains(&chunks(&writer)), "{}", chunks(&writer));
    let deletes = (0..500).map(|key| (key.to_string().as_str().into(), None));
    writer.write(&Vec::from_iter(deletes)).unwrap();
    assert_eq!(chunks(&writer), 0);
}

#[test]
fn long_lists_are_written_in_parts() {
    let directory = tempfile::tempdir().unwrap();
    let definition = Definition { columns: &["ids[]"], ..Definition::default() };
    let mut writer = Writer::create(directory.path(), definition, 0).unwrap();
    let row = |first: u32| {
        Some(format!(r#"{{"ids":{:?}}}"#, Vec::from_iter(first..first + 20_000)).into())
    };
    for (a, b) in [(row(0), row(10_000)), (row(5), None), (None, None)] {
        writer.write(&[("a".into(), a), ("b".into(), b)]).unwrap();
        writer.commit(Some(1)).unwrap();
        verify(&writer.connection).unwrap();
    }
    assert_eq!(read_number(&writer.connection, "SELECT count(*) FROM postings").unwrap(), 0);
}

#[test]
fn a_changed_posting_or_count_is_damage() {
    let directory = tempfile::tempdir().unwrap();
    let definition = Definition { columns: &["tags[]"], ..Definition::default() };
    let mut writer = Writer::create(directory.path(), definition, 0).unwrap();
    writer.write(&[("a".into(), Some(r#"{"tags":[1,2]}"#.into()))]).unwrap();
    writer.commit(Some(1)).unwrap();
    verify(&writer.connection).unwrap();
    for damage in [
        "UPDATE columns SET row_count = 0",
        "UPDATE columns SET row_count = 1; UPDATE postings SET block = 1 WHERE position = 1",
        "DELETE FROM postings WHERE position = 1",
    ] {
        writer.connection.execute_batch(damage).unwrap();
        assert!(verify(&writer.connection).unwrap_err().to_string().contains("a column differs"));
    }
}
