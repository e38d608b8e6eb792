//! `hearth lock`

use std::ffi::OsString;

use hearth_client::client::Client;
use hearth_client::locks::LockRequest;

use crate::support::failure::Failure;
use crate::support::locked_command::{LockOptions, LockedCommand};
use crate::support::output::{Format, Output};

/// Runs a command while holding a lock. Without a command, shows the lock's holders. Without a
/// name, lists all held locks.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: hearth lock nightly-backup -- ./backup.sh
Waiters are served in arrival order. The exit code is that of the command, or 75 if the lock was \
not available or was lost. Other errors exit with 1.
The command receives HEARTH_LOCK, HEARTH_LOCK_TOKEN, HEARTH_SESSION and HEARTH_FENCE. Writes by \
`hearth kv` and `hearth age` use HEARTH_FENCE, and fail once the lock is lost. It inherits \
variables such as HEARTH_PASSWORD_FILE, but neither flags nor a password typed at the prompt.
Signals are forwarded. If the command exits, the lock is lost or hearth is killed, all remaining \
processes of the command get SIGTERM, then SIGKILL.")]
pub struct Lock {
    /// Name of the lock
    pub name: Option<String>,
    #[command(flatten)]
    options: LockOptions,
    /// Maximum number of concurrent holders. All contenders must specify the same value
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=1000),
        requires = "command"
    )]
    pub permits: u32,
    /// Command to run, with its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
    /// Whether `--` was given, which clap does not report if nothing follows it.
    #[arg(skip)]
    pub(crate) has_separator: bool,
}

impl Lock {
    /// Runs the command under the lock, or lists holders and waiters.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Self { name, options, permits, command, has_separator } = self;
        if has_separator || !command.is_empty() {
            let request = LockRequest { permits, value: None };
            return LockedCommand::new(
                client,
                name.unwrap_or_default(),
                request,
                options,
                command,
            )?
            .run(output)
            .await;
        }
        let locks = match &name {
            Some(name) => vec![client.get_lock(name).await?],
            None => client.list_locks("").await?,
        };
        match output.format {
            Format::Json => locks.iter().try_for_each(|lock| output.json(lock)),
            Format::Table => {
                let mut rows = Vec::new();
                for lock in locks {
                    for (state, contenders) in [("held", lock.holders), ("waiting", lock.waiting)] {
                        rows.extend(contenders.into_iter().map(|contender| {
                            [
                                lock.name.to_string(),
                                state.to_owned(),
                                contender.token.to_string(),
                                contender.session.to_string(),
                                contender.value.unwrap_or_default().into_owned(),
                            ]
                        }));
                    }
                }
                if let (Some(name), true) = (&name, rows.is_empty()) {
                    output.note(&format!("lock '{name}' is not held"));
                    return Ok(());
                }
                output.table(["LOCK", "STATE", "TOKEN", "SESSION", "VALUE"], rows)
            }
        }
    }
}
