//! The commands of `hearth`: one command, one file.

use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};

use connection::Connection;
use failure::Failure;
use output::{Format, Output};

pub mod age;
pub mod arguments;
pub mod backup;
pub mod bench;
pub mod check;
pub mod cluster;
pub mod completions;
mod confirm;
pub mod connection;
pub mod context;
pub mod cpu;
pub mod diagnose;
mod duration;
pub mod elect;
pub mod ending;
pub mod failure;
pub mod health;
mod hearthd;
mod holding;
pub mod kv;
pub mod local_program;
pub mod lock;
pub mod logs;
pub mod man;
pub mod output;
mod private;
mod scratch;
pub mod security;
pub mod session;
pub mod status;
pub mod supervisor;
mod text;
pub mod token;
pub mod usage;

/// How long a change of the members may take, unless told otherwise: it waits for the one before it, and for another leader.
/// Given up too early, it is made all the same.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The command line for a Hearth cluster
#[derive(Debug, Parser)]
#[command(name = "hearth", version, max_term_width = 100)]
#[command(after_help = "\
Every write is sent with an idempotency key: when its answer is lost, it is sent again, and applied once.
Exit codes: 0 done, 1 failed, 2 wrong usage, 3 there is no such key, 4 the write may have been applied.
With -o json an error is a line of JSON on stderr: {\"code\",\"message\",\"hint\",\"outcome\",\"idempotency_key\",\
\"status\",\"request_id\",\"retryable\"}, without what is not known.")]
pub struct Cli {
    /// Where the cluster is.
    #[command(flatten)]
    pub connection: Connection,
    /// How to write results: for people, or JSON for programs
    #[arg(
        short,
        long,
        global = true,
        env = "HEARTH_OUTPUT",
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub output: Format,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show every member of the cluster, its leader and its quorum
    Status(status::Status),
    /// Ask each endpoint whether it is ready; fails when any is not
    Health(health::Health),
    /// Add, remove and replace members, and hand leadership over
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Show the log lines of all nodes, in the order of time
    Logs(logs::Logs),
    /// Collect what every node says of itself in one archive
    Diagnose(diagnose::Diagnose),
    /// Read, write, list and watch keys
    #[command(subcommand)]
    Kv(kv::Kv),
    /// Show changes of keys as they happen: the same as `kv watch`
    Watch(kv::watch::Watch),
    /// Read and write ages
    #[command(subcommand)]
    Age(age::Age),
    /// Run a command while it holds a lock, or show who holds one
    Lock(lock::Lock),
    /// Run a command while it leads, and announce where it is
    Elect(elect::Elect),
    /// List and end sessions, to which keys and locks belong
    #[command(subcommand)]
    Session(session::Session),
    /// Have a node add up 100,000 random numbers
    Cpu(cpu::Cpu),
    /// Have a node run its local program, and show the exit code
    LocalProgram(local_program::LocalProgram),
    /// Save the whole store to a file, look at it, and make a new cluster of it
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Load the cluster, and measure how fast it answers
    #[command(subcommand)]
    Bench(bench::Bench),
    /// Load the cluster, and prove that it keeps its promises
    Check(check::Check),
    /// Make, list and revoke tokens, which say who may do what
    #[command(subcommand)]
    Token(token::Token),
    /// Make certificates, secrets and configurations for a cluster that listens on a network
    #[command(subcommand)]
    Security(security::Security),
    /// Keep where clusters are, and how to get in, under names
    #[command(subcommand)]
    Context(context::Context),
    /// Write the completions of a shell
    Completions(completions::Completions),
    /// Write the manual pages
    Man(man::Man),
}

/// Does what the command line asks for, and writes the result to `output`.
pub async fn run(cli: Cli, output: &mut Output<'_>) -> Result<(), Failure> {
    let mut to = cli.connection;
    if matches!(&cli.command, Command::Cluster(command) if command.is_write()) {
        to.timeout.get_or_insert(CHANGE_TIMEOUT);
    }
    // A client is made only for what asks a cluster: the others must work also where none can be reached.
    match cli.command {
        Command::Status(command) => command.run(&to.client(output)?, output).await,
        Command::Health(command) => command.run(&to.client(output)?, output).await,
        Command::Logs(command) => command.run(&to.client(output)?, output).await,
        Command::Diagnose(command) => command.run(&to.client(output)?, output).await,
        Command::Cluster(command) => command.run(to, output).await,
        Command::Kv(command) => command.run(&to.client(output)?, output).await,
        Command::Watch(command) => command.run(&to.client(output)?, output).await,
        Command::Age(command) => command.run(&to.client(output)?, output).await,
        Command::Lock(command) => command.run(&to.client(output)?, output).await,
        Command::Elect(command) => command.run(&to.client(output)?, output).await,
        Command::Session(command) => command.run(&to.client(output)?, output).await,
        Command::Cpu(command) => command.run(&to.client(output)?, output).await,
        Command::LocalProgram(command) => command.run(&to.client(output)?, output).await,
        Command::Backup(command) => command.run(to, output).await,
        Command::Token(command) => command.run(&to.client(output)?, output).await,
        Command::Bench(command) => command.run(to, output).await,
        Command::Check(command) => command.run(to, output).await,
        Command::Security(command) => command.run(output),
        Command::Context(command) => command.run(to, output),
        Command::Completions(command) => command.run(Cli::command(), output),
        Command::Man(command) => command.run(Cli::command()),
    }
}

impl Command {
    /// Whether it changes something in the cluster, so that a lost answer leaves a question.
    fn is_write(&self) -> bool {
        match self {
            Self::Cluster(command) => command.is_write(),
            Self::Kv(kv) => {
                matches!(kv, kv::Kv::Put(_) | kv::Kv::Delete(_) | kv::Kv::Txn(_) | kv::Kv::Import(_))
            }
            Self::Age(age) => matches!(age, age::Age::Put(_) | age::Age::Delete(_)),
            Self::Session(session) => matches!(session, session::Session::End(_)),
            Self::Token(token) => !matches!(token, token::Token::List(_)),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests;
