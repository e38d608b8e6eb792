//! `hearth sql`: read-only SQL for people.
//!
//! The tables that a statement names are copied, at one revision, into a temporary SQLite database, which
//! runs it. The nodes only serve lists, so their permissions apply, and no query can hurt them.

mod columns;
mod database;
mod dialect;
mod functions;
mod prompt;
mod tokens;
mod warnings;

use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;

use self::database::Database;
use crate::data::printer::Layout;
use crate::data::snapshot::SnapshotArgs;
use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Maximum size of a script on stdin.
const SCRIPT_BYTES_MAX: u64 = 16 << 20;

/// Runs read-only SQLite statements on one snapshot.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
        hearth sql 'SELECT name, avg(age) FROM ages GROUP BY name'\n  \
        hearth sql --at '1h ago' --csv 'SELECT * FROM users WHERE id = 148'\n  \
        hearth sql .tables\n\n\
        The columns of a table are the parts of its key, and the top-level fields of its rows. Nested \
        values are JSON text, booleans are 1 and 0, and times are in UTC and compare as instants. A row \
        that lacks a column gets its default. The table `kv` has all keys, and `ages` the age \
        lists. Each table that a statement names is read whole, into temporary files in TMPDIR.\n\n\
        A statement prints a warning if its answer on numbers, times or defaults may differ from \
        PostgreSQL's. For exact arithmetic, use decimal_sum, decimal_avg, decimal_add, decimal_sub, \
        decimal_mul, decimal_div and decimal_round. With -o json, one line per row.")]
pub struct Sql {
    /// The statements, or .tables or .schema [TABLE] [default: read stdin, or show a prompt]
    statement: Option<String>,
    /// Print CSV with a header
    #[arg(long)]
    pub(crate) csv: bool,
    /// Save the tables that the statements name to a new SQLite file. Without a statement, save all
    /// tables except kv and ages
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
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
        let mut database = Database::new(self.snapshot.open(connection, output).await?)?;
        if reads_stdin && io::stdin().is_terminal() {
            return prompt::run(database, layout, output).await;
        }
        let script = if reads_stdin { Some(read_script()?) } else { self.statement };
        match script {
            Some(script) => database.run(&script, layout, output).await?,
            None => database.load_all(output).await?,
        }
        match &self.save {
            Some(file) => database.save(file, output).await,
            None => Ok(()),
        }
    }
}

fn read_script() -> Result<String, Failure> {
    let mut script = String::new();
    match io::stdin().take(SCRIPT_BYTES_MAX + 1).read_to_string(&mut script) {
        Ok(bytes) if bytes as u64 <= SCRIPT_BYTES_MAX => Ok(script),
        Ok(_) => Err(Failure::Failed(format!("stdin has over {SCRIPT_BYTES_MAX} bytes. Split it"))),
        Err(error) => Err(Failure::Failed(format!("cannot read stdin: {error}"))),
    }
}

#[cfg(test)]
mod tests;
