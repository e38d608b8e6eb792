//! `hearth sql`: read-only SQL for people.
//!
//! The tables that a statement names are copied, at one revision, into temporary files, and the
//! installed program `duckdb` runs it on those. The nodes only serve pages, so their permissions apply,
//! and no query can hurt them.

mod column_use;
mod database;
mod duckdb;
mod load;
mod prompt;
mod results;
mod script;
mod types;

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use hearthdb_api::text::file::read_text;

use self::database::{Database, Lifetime};
use self::load::Overrides;
use crate::data::printer::Layout;
use crate::data::snapshot::SnapshotArgs;
use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Maximum size of a script on stdin.
const SCRIPT_BYTES_MAX: u64 = 16 << 20;

/// Runs read-only statements of DuckDB on one snapshot.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
        hearth sql 'SELECT name, avg(age) FROM ages GROUP BY name'\n  \
        hearth sql --at '1h ago' --csv 'SELECT * FROM users WHERE id = 148'\n  \
        hearth sql .tables\n\n\
        Needs the program duckdb, version 2.0 or later: `pipx install duckdb-cli`. The dialect is \
        DuckDB's, and the time zone is UTC.\n\n\
        The columns of a table are the parts of its key, and the top-level fields of its rows. A row \
        that lacks a column gets its default. A query fails if it uses a column that no type of DuckDB \
        holds exactly. The table `kv` has all keys, and `ages` the age lists. Each table that a \
        statement names is read whole, into a temporary file in TMPDIR. With -o json, one line per row.")]
pub struct Sql {
    /// The statements, or .tables or .schema [TABLE] [default: read stdin, or show a prompt]
    statement: Option<String>,
    /// Print CSV with a header, for a spreadsheet. Text that could run as a formula gets a leading '
    #[arg(long)]
    pub(crate) csv: bool,
    /// Save the tables that the statements name to a new DuckDB file. Without a statement, save all
    /// tables except kv and ages
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Load the columns with these names as their stored text, whatever their types
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    as_text: Vec<String>,
    #[command(flatten)]
    snapshot: SnapshotArgs,
}

impl Sql {
    /// Runs the statements, or the prompt.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let layout = if self.csv { Layout::Csv } else { output.format.into() };
        if let Some(file) = self.save.as_ref().filter(|file| file.symlink_metadata().is_ok()) {
            return Err(Failure::file(
                "create",
                file,
                "it exists. Delete it, or choose another name",
            ));
        }
        let reads_stdin = self.statement.is_none() && self.save.is_none();
        if reads_stdin && self.snapshot.backup.as_ref().is_some_and(|it| it.as_os_str() == "-") {
            return Err(Failure::Usage("--backup - uses stdin. Pass the statement".to_owned()));
        }
        let snapshot = self.snapshot.open(connection, output).await?;
        let overrides =
            Overrides { as_text: self.as_text, missing_as_null: self.snapshot.missing_as_null };
        let has_prompt = reads_stdin && io::stdin().is_terminal();
        let is_reused = has_prompt || self.save.is_some();
        let lifetime = if is_reused { Lifetime::Session } else { Lifetime::OneScript };
        let mut database = Database::new(snapshot, overrides, lifetime)?;
        if has_prompt {
            prompt::run(&mut database, layout, output).await?;
            return database.duckdb.close().await;
        }
        let script = if reads_stdin { Some(read_script()?) } else { self.statement };
        match script {
            Some(script) => database.run(&script, layout, output).await?,
            None => database.load_all(output).await?,
        }
        if let Some(file) = &self.save {
            database.save(file, output).await?;
        }
        database.duckdb.close().await
    }
}

fn read_script() -> Result<String, Failure> {
    read_text(io::stdin(), SCRIPT_BYTES_MAX)
        .map_err(|error| Failure::Failed(format!("cannot read stdin: {error}")))
}

#[cfg(test)]
mod tests;
