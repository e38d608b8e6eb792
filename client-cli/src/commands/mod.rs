//! The subcommands of `hearth`, one per file.

use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};

use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

pub mod age;
pub mod backup;
mod bench;
pub mod check;
pub mod cluster;
pub mod completions;
pub mod context;
pub mod cpu;
pub mod diagnose;
pub mod elect;
pub mod health;
pub mod index;
pub mod kv;
pub mod local_program;
pub mod lock;
pub mod logs;
pub mod man;
pub mod queue;
pub mod security;
pub mod session;
pub mod sql;
pub mod status;
pub mod table;
pub mod token;

/// Default timeout for membership changes, which may have to wait for a previous change and for a
/// new leader. A change can still be applied after the client has timed out.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Default timeout for the local program, which by default may wait for 10 s and run for 10 s.
const LOCAL_PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);

/// Command-line client for a Hearth cluster
#[derive(Debug, Parser)]
#[command(name = "hearth", version, max_term_width = 100)]
#[command(
    after_help = "Every write is sent with an idempotency key, so it is retried if its response \
        is lost and is applied only once.\n\
        Exit codes: 0 success, 1 failure, 2 usage error, 3 key not found, 4 the write may have \
        been applied, 5 the revision has been compacted, 6 the revision does not exist yet.\n\
        With -o json, a failure of the command is one line of JSON on stderr: \
        {\"code\",\"message\",\"hint\",\"outcome\",\"idempotency_key\",\"status\",\"request_id\",\
        \"retryable\"}. Fields that do not apply are omitted."
)]
pub struct Cli {
    /// Connection options.
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        // The heading of the connection options would otherwise continue.
        help_heading = None,
        env = "HEARTH_OUTPUT",
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub output: Format,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the cluster's members, leader and quorum
    Status(status::Status),
    /// Check that every endpoint is ready and has an intact history
    Health(health::Health),
    /// Manage cluster membership and leadership
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Show the logs of all nodes, merged by time
    Logs(logs::Logs),
    /// Collect diagnostics from every node into an archive
    Diagnose(diagnose::Diagnose),
    /// Read, write, list and watch keys
    #[command(subcommand)]
    Kv(kv::Kv),
    /// Stream changes to keys as they happen (same as `kv watch`)
    Watch(kv::watch::Watch),
    /// Run a read-only SQL query on the tables, the age lists and the keys
    Sql(sql::Sql),
    /// Look up, change, import and export the rows of tables
    #[command(subcommand)]
    Table(table::Table),
    /// List, create and drop indexes
    #[command(subcommand)]
    Index(index::Index),
    /// Read and write lists of ages, stored by name
    #[command(subcommand)]
    Age(age::Age),
    /// Run a command while holding a lock, or show lock holders
    Lock(lock::Lock),
    /// Campaign in an election and run a command while leading
    Elect(elect::Elect),
    /// List and close sessions, which own keys and locks
    #[command(subcommand)]
    Session(session::Session),
    /// List job queues, and retry or delete failed jobs
    #[command(subcommand)]
    Queue(queue::Queue),
    /// Compute the sum of 100,000 random numbers on a node
    Cpu(cpu::Cpu),
    /// Run a node's local program and print its exit code, or its output
    LocalProgram(local_program::LocalProgram),
    /// Save, inspect and restore backups, and export data from them
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Measure the cluster's throughput and latency
    #[command(subcommand)]
    Bench(bench::Bench),
    /// Verify the cluster's consistency guarantees under load
    Check(check::Check),
    /// Create, list and revoke API tokens
    #[command(subcommand)]
    Token(token::Token),
    /// Generate certificates, secrets and configuration files for a multi-host cluster
    #[command(subcommand)]
    Security(security::Security),
    /// Manage named connection profiles (endpoints and credentials)
    #[command(subcommand)]
    Context(context::Context),
    /// Generate shell completions
    Completions(completions::Completions),
    /// Generate man pages
    Man(man::Man),
}

/// Runs the parsed command and writes its result to `output`.
pub async fn run(cli: Cli, output: &mut Output<'_>) -> Result<(), Failure> {
    let mut connection = cli.connection;
    if matches!(&cli.command, Command::Cluster(command) if command.is_write()) {
        connection.timeout.get_or_insert(MEMBERSHIP_CHANGE_TIMEOUT);
    }
    if matches!(&cli.command, Command::LocalProgram(_)) {
        connection.timeout.get_or_insert(LOCAL_PROGRAM_TIMEOUT);
    }
    connection.no_discovery |= cli.command.addresses_nodes();
    // Create a client only for commands that need one, so that the others work without a reachable
    // cluster.
    match cli.command {
        Command::Status(command) => command.run(&connection.client(output)?, output).await,
        Command::Health(command) => command.run(connection, output).await,
        Command::Logs(command) => command.run(&connection.client(output)?, output).await,
        Command::Diagnose(command) => command.run(&connection.client(output)?, output).await,
        Command::Cluster(command) => command.run(connection, output).await,
        Command::Kv(command) => command.run(&connection.client(output)?, output).await,
        Command::Watch(command) => command.run(&connection.client(output)?, output).await,
        Command::Sql(command) => command.run(connection, output).await,
        Command::Table(command) => command.run(connection, output).await,
        Command::Index(command) => command.run(&connection.client(output)?, output).await,
        Command::Age(command) => command.run(&connection.client(output)?, output).await,
        Command::Lock(command) => command.run(&connection.client(output)?, output).await,
        Command::Elect(command) => command.run(&connection.client(output)?, output).await,
        Command::Session(command) => command.run(&connection.client(output)?, output).await,
        Command::Queue(command) => command.run(&connection.client(output)?, output).await,
        Command::Cpu(command) => command.run(&connection.client(output)?, output).await,
        Command::LocalProgram(command) => command.run(&connection.client(output)?, output).await,
        Command::Backup(command) => command.run(connection, output).await,
        Command::Token(command) => command.run(&connection.client(output)?, output).await,
        Command::Bench(command) => command.run(&connection.client(output)?, output).await,
        Command::Check(command) => command.run(connection, output).await,
        Command::Security(command) => command.run(output),
        Command::Context(command) => command.run(connection, output),
        Command::Completions(command) => command.run(Cli::command(), output),
        Command::Man(command) => command.run(Cli::command()),
    }
}

impl Command {
    /// Returns whether the command inspects, measures or changes particular nodes, and must
    /// therefore use only the given endpoints.
    fn addresses_nodes(&self) -> bool {
        !matches!(
            self,
            Self::Kv(_)
                | Self::Watch(_)
                | Self::Sql(_)
                | Self::Table(_)
                | Self::Age(_)
                | Self::Lock(_)
                | Self::Elect(_)
                | Self::Queue(_)
                | Self::Logs(_)
                // Saves the option instead of connecting.
                | Self::Context(_)
        )
    }

    /// Returns whether the command may modify the cluster, in which case a lost response leaves the
    /// outcome unknown.
    pub(crate) fn is_write(&self) -> bool {
        match self {
            Self::Cluster(command) => command.is_write(),
            Self::Kv(kv) => {
                matches!(
                    kv,
                    kv::Kv::Put(_)
                        | kv::Kv::Delete(_)
                        | kv::Kv::Txn(_)
                        | kv::Kv::Import(_)
                        | kv::Kv::Revert(_)
                        | kv::Kv::Compact(_)
                )
            }
            Self::Table(table) => matches!(table, table::Table::Import(_)),
            Self::Index(index) => !matches!(index, index::Index::List(_)),
            Self::Age(age) => !matches!(age, age::Age::Get(_)),
            Self::Session(session) => matches!(session, session::Session::Close(_)),
            Self::Queue(queue) => matches!(queue, queue::Queue::Retry(_) | queue::Queue::Delete(_)),
            Self::Token(token) => !matches!(token, token::Token::List(_)),
            _ => false,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
