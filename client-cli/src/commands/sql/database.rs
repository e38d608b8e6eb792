//! The temporary SQLite database. It loads a table when a statement turns out to need it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use indicatif::ProgressBar;
use rusqlite::config::DbConfig;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Batch, Connection, ErrorCode, InterruptHandle, Statement, params_from_iter};

use super::columns::{Reader, definition, from_sql, quote_name, to_sql};
use super::dialect;
use super::functions::{self, RuntimeWarning};
use super::tokens::Tokens;
use super::warnings::{ColumnUse, inexact_warning, statement};
use crate::data::printer::{Layout, Printer};
use crate::data::rows::{Cell, Column, Rows};
use crate::data::snapshot::Snapshot;
use crate::data::tables::{find_table, require_table, table_names};
use crate::support::failure::Failure;
use crate::support::import::progress_bar;
use crate::support::output::Output;
use crate::support::text::format_count;

/// Memory for the pages of the database, and again for a sort. The rest is in temporary files.
const CACHE_KIB: u32 = 256 << 10;
const SPINNER_INTERVAL: Duration = Duration::from_millis(200);
const KEYS_TABLE: &str = "kv";
const AGES_TABLE: &str = "ages";
const READ_ONLY: &str = "hearth sql is read-only, and runs only SELECT. To change rows, use \
    `hearth table set`, `hearth table delete` or the console";
pub(super) const INTERRUPTED: &str = "the query was interrupted";
const NO_SCHEMA: &str = "PRAGMA and sqlite_schema are not available. Use .tables and .schema";

/// A snapshot, and the tables that have been loaded from it.
pub(super) struct Database {
    pub(super) snapshot: Snapshot,
    /// Shared with a running script, which loads tables between its statements.
    connection: Rc<Connection>,
    /// By their lowercase names.
    tables: BTreeMap<String, LoadedTable>,
    /// The tables that were dropped because the snapshot moved to the revision of the ages.
    evicted: Vec<String>,
    /// The tables and columns that SQLite has found in statements. Its callback must be `Send`.
    reads: mpsc::Receiver<(String, String)>,
    runtime_warning: RuntimeWarning,
    has_answered: bool,
}

struct LoadedTable {
    name: String,
    columns: Vec<Column>,
    rows: u64,
    /// The warnings about the whole table.
    warnings: Vec<String>,
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        Self::Failed(match error.sqlite_error_code() {
            Some(ErrorCode::AuthorizationForStatementDenied) => NO_SCHEMA.to_owned(),
            Some(ErrorCode::OperationInterrupted) => INTERRUPTED.to_owned(),
            Some(ErrorCode::DiskFull | ErrorCode::CannotOpen | ErrorCode::SystemIoFailure) => {
                format!("{error}. Set TMPDIR to a directory with free space")
            }
            _ => message(&error),
        })
    }
}

/// Returns SQLite's message, without the statement.
fn message(error: &rusqlite::Error) -> String {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
        _ => error.to_string(),
    }
}

/// Returns the table that a statement names, if it failed because that table is not loaded. SQLite has
/// no other way to list the tables of a statement.
fn missing_table(error: &rusqlite::Error) -> Option<String> {
    let message = message(error);
    let name = message.strip_prefix("no such table: ")?;
    Some(name.trim_prefix("main.").to_owned())
}

/// Describes a statement that SQLite cannot compile.
fn statement_failure(script: &str, error: rusqlite::Error) -> Failure {
    let rusqlite::Error::SqlInputError { msg, sql, offset, .. } = &error else {
        return error.into();
    };
    // `sql` is the rest of the script.
    let position = script.len().saturating_sub(sql.len()) + usize::try_from(*offset).unwrap_or(0);
    let line = 1 + script.bytes().take(position).filter(|byte| *byte == b'\n').count();
    let place = if script.trim().contains('\n') { format!("line {line}: ") } else { String::new() };
    let mut sentences = dialect::hints(&Tokens::new(sql));
    if sentences.is_empty() && msg.starts_with("no such column") {
        sentences.push(".schema lists the columns".to_owned());
    } else {
        sentences.insert(0, "The dialect is SQLite's".to_owned());
    }
    sentences.insert(0, format!("{place}{msg}"));
    Failure::Failed(sentences.join(". "))
}

impl Database {
    pub(super) fn new(snapshot: Snapshot) -> Result<Self, Failure> {
        // A database without a name is in a file that SQLite deletes.
        let mut connection = Connection::open("")?;
        connection.execute_batch(&format!("PRAGMA cache_size = -{CACHE_KIB}"))?;
        // Otherwise, a misspelt "column" is taken for a string.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
        let runtime_warning = RuntimeWarning::default();
        functions::register(&connection, &runtime_warning)?;
        let (sender, reads) = mpsc::channel();
        connection.authorizer(Some(move |context: AuthContext<'_>| match context.action {
            // Some pragmas take effect while they are parsed. Others would miss the unloaded tables.
            AuthAction::Pragma { .. } => Authorization::Deny,
            AuthAction::Read { table_name, column_name } => {
                // The receiver lives as long as the connection.
                let _ = sender.send((table_name.to_ascii_lowercase(), column_name.to_owned()));
                Authorization::Allow
            }
            _ => Authorization::Allow,
        }))?;
        let connection = Rc::new(connection);
        Ok(Self {
            snapshot,
            connection,
            tables: BTreeMap::new(),
            evicted: Vec::new(),
            reads,
            runtime_warning,
            has_answered: false,
        })
    }

    /// Runs statements until one fails, or one command such as `.tables`.
    pub(super) async fn run(
        &mut self,
        script: &str,
        layout: Layout,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        if script.trim_start().starts_with(['.', '\\']) {
            return self.run_command(script.trim().trim_end_matches(';'), layout, output).await;
        }
        let connection = Rc::clone(&self.connection);
        let mut batch = Batch::new(&connection, script);
        let mut is_empty = true;
        loop {
            self.reads.try_iter().for_each(drop);
            match batch.next() {
                Ok(Some(statement)) => {
                    is_empty = false;
                    self.execute(statement, layout, output)?;
                }
                Ok(None) if is_empty => return Err(Failure::Usage("there is no statement".into())),
                Ok(None) => return Ok(()),
                // The batch then tries the same statement again.
                Err(error) => match missing_table(&error) {
                    Some(name) if !self.has_loaded(&name) => match dialect::replacement(&name) {
                        // A function in FROM is taken for a table.
                        Some(hint) if find_table(&self.snapshot.tables, &name)?.is_none() => {
                            return Err(Failure::Failed(format!("no such table: {name}. {hint}")));
                        }
                        _ => self.load(&name, output).await?,
                    },
                    _ => return Err(statement_failure(script, error)),
                },
            }
        }
    }

    /// Returns a handle with which another thread can end a query.
    pub(super) fn interrupt_handle(&self) -> InterruptHandle {
        self.connection.get_interrupt_handle()
    }

    fn execute(
        &mut self,
        mut statement: Statement<'_>,
        layout: Layout,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        // SQLite counts ATTACH and BEGIN as read-only, but they have no result.
        if !statement.readonly() || statement.column_count() == 0 {
            return Err(Failure::Failed(READ_ONLY.to_owned()));
        }
        let reads = BTreeSet::from_iter(self.reads.try_iter());
        // SQLite itself reads the ROWID when it sets up a function such as json_each.
        let is_internal = |table: &str| table.starts_with("sqlite_") || table == "dbstat";
        if reads.iter().any(|(table, column)| is_internal(table) && column != "ROWID") {
            return Err(Failure::Failed(NO_SCHEMA.to_owned()));
        }
        let tokens = Tokens::new(&statement.expanded_sql().unwrap_or_default());
        dialect::check_casts(&tokens).map_err(Failure::Failed)?;
        let warnings = self.find_warnings(&reads, &tokens)?;
        self.runtime_warning.take();
        let names = Vec::from_iter(statement.column_names().map(str::to_owned));
        let positions = 0..names.len();
        let mut printer = Printer::new(layout, names);

        let spinner = ProgressBar::new_spinner().with_message("running the query");
        spinner.enable_steady_tick(SPINNER_INTERVAL);
        let mut rows = statement.query([])?;
        let mut next = rows.next();
        spinner.finish_and_clear();
        while let Some(row) = next? {
            let cells = positions.clone().map(|position| row.get_ref(position).map(from_sql));
            printer.row(&cells.collect::<Result<Vec<_>, _>>()?, output)?;
            next = rows.next();
        }
        printer.flush(output)?;
        output.flush()?;
        self.has_answered = true;
        warnings
            .iter()
            .chain(&self.runtime_warning.take())
            .for_each(|warning| output.note(warning));
        Ok(())
    }

    /// Returns the warnings for a statement that reads these tables and columns.
    fn find_warnings(
        &self,
        reads: &BTreeSet<(String, String)>,
        tokens: &Tokens,
    ) -> Result<Vec<String>, Failure> {
        let mut read_columns =
            BTreeSet::from_iter(reads.iter().map(|(_, column)| column.to_ascii_lowercase()));
        for alias in tokens.aliases() {
            read_columns.remove(alias);
        }
        let read_columns = &read_columns;
        let read_tables = &reads.iter().map(|(table, _)| table.clone()).collect();
        let mut warnings = Vec::new();
        for (name, table) in &self.tables {
            let of_table = reads.iter().filter(|(table, _)| table == name);
            let names = Vec::from_iter(of_table.map(|(_, column)| column));
            if !names.is_empty() {
                warnings.extend(table.warnings.iter().cloned());
            }
            for column in table.columns.iter().filter(|column| names.contains(&&column.name)) {
                let column_use = ColumnUse {
                    table: name,
                    column,
                    rows: table.rows,
                    tokens,
                    read_columns,
                    read_tables,
                };
                let mut endings = column_use.warnings();
                if let Some(mut survey) = column_use.json_survey() {
                    let query =
                        format!("SELECT {} FROM {}", quote_name(&column.name), quote_name(name));
                    let mut statement = self.connection.prepare(&query)?;
                    let mut rows = statement.query([])?;
                    while let Some(row) = rows.next()? {
                        survey.add(row.get_ref(0)?.as_str().unwrap_or("null"));
                    }
                    endings.extend(column_use.json_warning(&survey));
                }
                warnings.extend(
                    endings.iter().map(|it| format!("{}.{} {it}", table.name, column.name)),
                );
            }
        }
        if warnings.is_empty() {
            warnings.extend(statement::warning(tokens));
        }
        Ok(warnings)
    }

    async fn run_command(
        &mut self,
        command: &str,
        layout: Layout,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        match command.split_once(' ').map_or((command, ""), |(it, rest)| (it, rest.trim())) {
            _ if command.contains('\n') => {
                Err(Failure::Failed("a command such as .tables cannot be part of a script".into()))
            }
            (".tables" | r"\d" | r"\dt", "") => {
                let mut names = table_names(&self.snapshot.tables);
                names.extend([AGES_TABLE, KEYS_TABLE].map(str::to_owned));
                let mut printer = Printer::new(layout, vec!["name".to_owned()]);
                names.iter().try_for_each(|it| printer.row(&[Cell::Text(it.into())], output))?;
                printer.flush(output)
            }
            (".schema" | r"\d", name) => {
                let name = name.trim_matches('"');
                let names = if name.is_empty() {
                    table_names(&self.snapshot.tables)
                } else {
                    vec![name.to_owned()]
                };
                for name in names {
                    if !self.has_loaded(&name) {
                        self.load(&name, output).await?;
                    }
                    if let Some(table) = self.tables.get(&name.to_ascii_lowercase()) {
                        let text = definition(&table.name, &table.columns, Reader::Hearth) + ";";
                        text.lines().try_for_each(|line| output.write_key(line))?;
                    }
                }
                Ok(())
            }
            _ => Err(Failure::Failed(format!("unknown command {command}. Use .tables or .schema"))),
        }
    }

    fn has_loaded(&self, name: &str) -> bool {
        self.tables.contains_key(&name.to_ascii_lowercase())
    }

    pub(super) async fn load_all(&mut self, output: &mut Output<'_>) -> Result<(), Failure> {
        for name in table_names(&self.snapshot.tables) {
            self.load(&name, output).await?;
        }
        for table in self.tables.values() {
            table.warnings.iter().for_each(|warning| output.note(warning));
            for column in &table.columns {
                let warnings =
                    [column.type_warning(), column.absence_warning(), inexact_warning(column)];
                for warning in warnings.into_iter().flatten() {
                    output.note(&format!("{}.{} {warning}", table.name, column.name));
                }
            }
        }
        Ok(())
    }

    async fn load(&mut self, name: &str, output: &mut Output<'_>) -> Result<(), Failure> {
        let is_declared = find_table(&self.snapshot.tables, name)?.is_some();
        let (rows, warnings) = match name.to_ascii_lowercase().as_str() {
            KEYS_TABLE if !is_declared => (self.snapshot.read_keys().await?, Vec::new()),
            AGES_TABLE if !is_declared => (self.read_ages(output).await?, Vec::new()),
            _ => {
                let table = require_table(&self.snapshot.tables, name)?.clone();
                let mut others = self.snapshot.tables.items.iter().filter(|other| **other != table);
                if others.any(|other| other.prefix.eq_ignore_ascii_case(&table.prefix)) {
                    return Err(Failure::Failed(format!(
                        "SQL cannot tell {} from a table that differs only in case. Use the table kv",
                        table.prefix
                    )));
                }
                let flat = self.snapshot.read_table(&table).await?;
                let warnings = flat.warnings().cloned().collect();
                (flat.rows, warnings)
            }
        };
        self.create_table(name, rows, warnings)
    }

    /// If the snapshot has to move, drops the tables of its old revision.
    async fn read_ages(&mut self, output: &mut Output<'_>) -> Result<Rows, Failure> {
        let old_revision = self.snapshot.revision;
        let rows = self.snapshot.read_ages().await?;
        let revision = self.snapshot.revision;
        if revision != old_revision {
            self.evicted.extend(self.tables.values().map(|table| table.name.clone()));
            self.drop_tables()?;
            if self.has_answered {
                output.note(&format!(
                    "age lists have no history, so the snapshot moves from revision {old_revision} \
                     to {revision}. To avoid that, query ages first"
                ));
            }
        }
        Ok(rows)
    }

    /// Moves to the current revision.
    pub(super) async fn refresh(&mut self) -> Result<(), Failure> {
        self.snapshot.refresh().await?;
        self.has_answered = false;
        self.drop_tables()
    }

    fn drop_tables(&mut self) -> Result<(), Failure> {
        for name in std::mem::take(&mut self.tables).keys() {
            self.connection.execute_batch(&format!("DROP TABLE {}", quote_name(name)))?;
        }
        Ok(())
    }

    fn create_table(
        &mut self,
        name: &str,
        mut rows: Rows,
        warnings: Vec<String>,
    ) -> Result<(), Failure> {
        let columns = Vec::from_iter(rows.visible_columns().cloned());
        let table = quote_name(name);
        let parameters = vec!["?"; columns.len()].join(",");

        let transaction = self.connection.unchecked_transaction()?;
        transaction.execute_batch(&definition(name, &columns, Reader::Hearth))?;
        let mut insert =
            transaction.prepare(&format!("INSERT INTO {table} VALUES ({parameters})"))?;
        let bar = progress_bar(rows.count, "rows loaded");
        rows.for_each(|cells| {
            bar.inc(1);
            let values = columns.iter().zip(cells).map(|(column, cell)| to_sql(column, cell));
            Ok(insert.execute(params_from_iter(values)).map(drop)?)
        })?;
        drop(insert);
        transaction.commit()?;

        let table = LoadedTable { name: name.to_owned(), columns, rows: rows.count, warnings };
        self.tables.insert(name.to_ascii_lowercase(), table);
        Ok(())
    }

    /// Copies the loaded tables to a new file, which only its owner may read.
    pub(super) async fn save(
        &mut self,
        path: &Path,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        for name in std::mem::take(&mut self.evicted) {
            if !self.has_loaded(&name) {
                self.load(&name, output).await?;
            }
        }
        if self.tables.is_empty() {
            let reason = "there is no table to save. Name one, as in 'SELECT count(*) FROM kv'";
            return Err(Failure::Failed(reason.to_owned()));
        }
        let write = || -> Result<(), Box<dyn std::error::Error>> {
            let target = std::path::absolute(path)?;
            let file = tempfile::NamedTempFile::new_in(target.parent().unwrap_or(&target))?;
            let name = file.path().to_str().ok_or("the path is not UTF-8")?;
            self.connection.execute("VACUUM INTO ?", [name])?;
            let copy = Connection::open(name)?;
            copy.execute_batch("PRAGMA writable_schema = ON")?;
            for table in self.tables.values() {
                let portable = definition(&table.name, &table.columns, Reader::OtherProgram);
                copy.execute(
                    "UPDATE sqlite_schema SET sql = ? WHERE name = ?",
                    [&portable, &table.name],
                )?;
            }
            copy.close().map_err(|(_, error)| error)?;
            file.as_file().sync_all()?;
            Ok(file.persist_noclobber(&target).map(drop)?)
        };
        write().map_err(|error| Failure::file("write", path, error))?;
        let tables = format_count(self.tables.len() as u64, "table");
        let revision = self.snapshot.revision;
        output.note(&format!("{tables} of revision {revision} saved to {}", path.display()));
        Ok(())
    }
}
