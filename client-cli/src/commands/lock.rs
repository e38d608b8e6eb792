//! `hearth lock`

use std::ffi::OsString;

use crate::client::Client;
use crate::commands::failure::Failure;
use crate::commands::holding::{HoldOptions, Holding};
use crate::commands::output::{Format, Output};
use crate::locks::{Party, Wanted};

/// Runs a command while it holds a lock. Without a command, shows who holds it; without a name, all locks that are held.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
For instance: hearth lock nightly-backup -- ./backup.sh
Waiters are served in arrival order. The exit code is that of the command, or 75 if the lock was not \
available or was lost. Other errors exit with 1.
The command receives HEARTH_LOCK, HEARTH_LOCK_TOKEN, HEARTH_SESSION and HEARTH_FENCE. Writes by \
`hearth kv` and `hearth age` use HEARTH_FENCE, and fail once the lock is lost.
Signals are forwarded. If the command exits, the lock is lost or hearth is killed, all remaining \
processes of the command get SIGTERM, then SIGKILL.")]
pub struct Lock {
    /// The lock
    pub name: Option<String>,
    #[command(flatten)]
    options: HoldOptions,
    /// How many may hold it at once; all who want it say the same
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000), requires = "command")]
    pub permits: u32,
    /// What to run
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
    /// Whether `--` was given, which clap does not report if nothing follows it.
    #[arg(skip)]
    pub(super) has_separator: bool,
}

impl Lock {
    /// Runs the command, or writes the table.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Self { name, options, permits, command, has_separator } = self;
        if has_separator || !command.is_empty() {
            let wanted = Wanted { permits, value: None };
            return Holding::new(client, name.unwrap_or_default(), wanted, options, command)?
                .run(output)
                .await;
        }
        let locks = match &name {
            Some(name) => vec![client.lock(name).await?],
            None => client.locks("").await?,
        };
        match output.format {
            Format::Json => locks.iter().try_for_each(|lock| output.json(lock)),
            Format::Table => {
                let rows = locks.into_iter().flat_map(|lock| {
                    let row = |state: &str, party: Party| {
                        let Party { session, token, value } = party;
                        let value = value.unwrap_or_default();
                        [lock.name.clone(), state.to_owned(), token.to_string(), session.to_string(), value]
                    };
                    let held = lock.holders.into_iter().map(|party| row("held", party));
                    held.chain(lock.waiting.into_iter().map(|party| row("waits", party))).collect::<Vec<_>>()
                });
                let rows: Vec<_> = rows.collect();
                if let (Some(name), true) = (&name, rows.is_empty()) {
                    output.note(&format!("nobody holds {name}"));
                    return Ok(());
                }
                output.table(["LOCK", "STATE", "TOKEN", "SESSION", "VALUE"], rows)
            }
        }
    }
}
