//! Benchmarks, one per subcommand. `docs/benchmarks.md` has the results.
//!
//! ```text
//! cargo build --release
//! cargo run --release -p hearth-testing -F programs --bin bench -- --help
//! ```

mod elections;
mod failover;
mod growth;
mod output;
mod overload;
mod requests;
mod setup;
mod storage;
mod versus;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use hearth_testing::program::{self, GlobalArguments};
use tokio::runtime::Builder;

/// Start local Hearth clusters and measure their performance.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    global: GlobalArguments,
}

#[derive(Subcommand)]
enum Command {
    Versus(versus::Arguments),
    Growth(growth::Arguments),
    Failover(failover::Arguments),
    Elections(elections::Arguments),
    Overload(overload::Arguments),
    Storage(storage::Arguments),
}

fn main() -> ExitCode {
    let Cli { command, global } = Cli::parse();
    if cfg!(debug_assertions) {
        eprintln!(
            "warning: results of an unoptimised build are not representative. Build with --release"
        );
    }
    let mut runtime = match command {
        // This benchmark also relays all peer traffic.
        Command::Elections(_) => Builder::new_multi_thread(),
        // The load generator must not take a second core from the servers.
        _ => Builder::new_current_thread(),
    };
    program::run(&global, &mut runtime, run(command))
}

async fn run(command: Command) -> Result<()> {
    match command {
        Command::Versus(arguments) => versus::run(arguments).await,
        Command::Growth(arguments) => growth::run(arguments).await,
        Command::Failover(arguments) => failover::run(arguments).await,
        Command::Elections(arguments) => elections::run(arguments).await,
        Command::Overload(arguments) => overload::run(arguments).await,
        Command::Storage(arguments) => storage::run(arguments).await,
    }
}
