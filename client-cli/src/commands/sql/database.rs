//! A snapshot as a database. It loads a table when a statement needs it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::column_use::ColumnUse;
use super::duckdb::{Duckdb, identifier};
use super::load::{LoadedTable, Overrides, load_ages, load_keys, load_table};
use super::results::print_query;
use super::script;
use crate::data::printer::{Layout, Printer};
use crate::data::rows::{Cell, file_failure};
use crate::data::snapshot::Snapshot;
use crate::data::tables::{find_table, require_table, table_names};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::with_spinner;
use crate::support::text::format_count;

const KEYS_TABLE: &str = "kv";
const AGES_TABLE: &str = "ages";
const SAVED_FILE: &str = "saved.duckdb";

/// How long the loaded tables are used.
#[derive(PartialEq, Eq)]
pub(super) enum Lifetime {
    /// They need only the columns that the script uses.
    OneScript,
    /// A later script or a saved file may use any column.
    Session,
}

/// A snapshot, and the tables that have been loaded from it.
pub(super) struct Database {
    pub(super) snapshot: Snapshot,
    pub(super) duckdb: Duckdb,
    overrides: Overrides,
    lifetime: Lifetime,
    /// The columns to load.
    columns: ColumnUse,
    /// By their lowercase names.
    views: BTreeMap<String, View>,
    /// Number of files so far. A cancelled load may still write to its own.
    files: u64,
}

struct View {
    name: String,
    /// The name of its file in DuckDB's directory.
    file: String,
    table: LoadedTable,
}

impl Database {
    pub(super) fn new(
        snapshot: Snapshot,
        overrides: Overrides,
        lifetime: Lifetime,
    ) -> Result<Self, Failure> {
        Ok(Self {
            snapshot,
            duckdb: Duckdb::new()?,
            overrides,
            lifetime,
            columns: ColumnUse::all(),
            views: BTreeMap::new(),
            files: 0,
        })
    }

    /// Runs statements until one fails, or one command such as `.tables`.
    pub(super) async fn run(
        &mut self,
        text: &str,
        layout: Layout,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        if text.trim_start().starts_with(['.', '\\']) {
            return self.run_command(text.trim().trim_end_matches(';'), layout, output).await;
        }
        let script = script::parse(text, &mut self.duckdb).await?;
        if self.lifetime == Lifetime::OneScript {
            self.columns = script.columns;
        }
        let mut names = Vec::from_iter(script.tables);
        // The ages come first, because they may move the snapshot.
        names.sort_by_key(|name| !name.eq_ignore_ascii_case(AGES_TABLE));
        for name in names {
            self.load(&name, output).await?;
        }
        for (statement, offset) in script.statements {
            match print_query(statement, &mut self.duckdb, layout, output).await {
                Err(Failure::Failed(reason)) => {
                    return Err(Failure::Failed(script::place(text, offset) + &reason));
                }
                result => result?,
            }
        }
        Ok(())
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
                let names = match name.trim_matches('"') {
                    "" => table_names(&self.snapshot.tables),
                    name => vec![name.to_owned()],
                };
                for name in names {
                    let view = self.load(&name, output).await?;
                    view.table.definition(&view.name).iter().try_for_each(|it| output.line(it))?;
                }
                Ok(())
            }
            _ => Err(Failure::Failed(format!("unknown command {command}. Use .tables or .schema"))),
        }
    }

    /// Loads all tables but `kv` and `ages`.
    pub(super) async fn load_all(&mut self, output: &mut Output<'_>) -> Result<(), Failure> {
        for name in table_names(&self.snapshot.tables) {
            self.load(&name, output).await?;
        }
        Ok(())
    }

    /// Returns the view of a table, which it loads unless it has done so.
    async fn load(&mut self, name: &str, output: &mut Output<'_>) -> Result<&View, Failure> {
        let lowercase = name.to_ascii_lowercase();
        if !self.views.contains_key(&lowercase) {
            self.files += 1;
            let file = format!("{}.csv", self.files);
            let table = self.copy(name, &self.duckdb.directory().join(&file), output).await?;
            self.duckdb.add_view(name, &table.query(&file));
            self.views.insert(lowercase.clone(), View { name: name.to_owned(), file, table });
        }
        Ok(&self.views[&lowercase])
    }

    async fn copy(
        &mut self,
        name: &str,
        path: &Path,
        output: &mut Output<'_>,
    ) -> Result<LoadedTable, Failure> {
        let is_declared = find_table(&self.snapshot.tables, name)?.is_some();
        match name.to_ascii_lowercase().as_str() {
            KEYS_TABLE if !is_declared => load_keys(&mut self.snapshot, path).await,
            AGES_TABLE if !is_declared => self.copy_ages(path, output).await,
            _ => {
                let table = require_table(&self.snapshot.tables, name)?.clone();
                let mut others = self.snapshot.tables.items.iter().filter(|other| **other != table);
                if others.any(|other| other.prefix.eq_ignore_ascii_case(&table.prefix)) {
                    return Err(Failure::Failed(format!(
                        "SQL cannot tell {} from a table that differs only in case. Use the table kv",
                        table.prefix
                    )));
                }
                load_table(&mut self.snapshot, &table, path, &self.overrides, &self.columns, output)
                    .await
            }
        }
    }

    /// If the snapshot has to move, drops the tables of its old revision.
    async fn copy_ages(
        &mut self,
        path: &Path,
        output: &mut Output<'_>,
    ) -> Result<LoadedTable, Failure> {
        let old_revision = self.snapshot.revision;
        let ages = load_ages(&mut self.snapshot, path).await;
        let revision = self.snapshot.revision;
        if revision != old_revision && !self.views.is_empty() {
            self.drop_views()?;
            output.note(&format!(
                "age lists have no history, so the snapshot moves from revision {old_revision} to \
                 {revision}. To avoid that, query ages first"
            ));
        }
        ages
    }

    /// Moves to the current revision.
    pub(super) async fn refresh(&mut self) -> Result<(), Failure> {
        self.snapshot.refresh().await?;
        self.drop_views()
    }

    fn drop_views(&mut self) -> Result<(), Failure> {
        self.duckdb.drop_views();
        for view in std::mem::take(&mut self.views).into_values() {
            fs::remove_file(self.duckdb.directory().join(view.file)).map_err(file_failure)?;
        }
        Ok(())
    }

    /// Copies the loaded tables to a new file, which only its owner may read.
    pub(super) async fn save(
        &mut self,
        path: &Path,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        if self.views.is_empty() {
            let reason = "there is no table to save. Name one, as in 'SELECT count(*) FROM kv'";
            return Err(Failure::Failed(reason.to_owned()));
        }
        let mut statements = format!("ATTACH '{SAVED_FILE}' AS saved;\n");
        for view in self.views.values() {
            let name = identifier(&view.name);
            statements += &format!("CREATE TABLE saved.main.{name} AS FROM memory.main.{name};\n");
        }
        statements += "CHECKPOINT saved; DETACH saved;";
        with_spinner("saving", self.duckdb.execute(&statements)).await?;

        let copy = || -> io::Result<()> {
            let target = std::path::absolute(path)?;
            let mut file = tempfile::NamedTempFile::new_in(target.parent().unwrap_or(&target))?;
            io::copy(&mut File::open(self.duckdb.directory().join(SAVED_FILE))?, &mut file)?;
            file.as_file().sync_all()?;
            Ok(file.persist_noclobber(&target).map(drop)?)
        };
        copy().map_err(|error| Failure::file("write", path, error))?;
        let tables = format_count(self.views.len() as u64, "table");
        let revision = self.snapshot.revision;
        output.note(&format!("{tables} of revision {revision} saved to {}", path.display()));
        Ok(())
    }
}
