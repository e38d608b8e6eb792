//! Benchmarks, one per subcommand. `docs/reference/benchmarks.md` has the results.
//!
//! ```text
//! cargo build --release
//! cargo run --release -p hearthdb-testkit -F programs --bin bench -- --help
//! ```

mod failover;
mod http;
mod output;
mod requests;
mod setup;
mod versus;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use hearthdb_testkit::program::{self, GlobalArguments};
use tokio::runtime::Builder;

/// Measure the performance of Hearth.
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
    Failover(failover::Arguments),
    Http(http::Arguments),
}

fn main() -> ExitCode {
    let Cli { command, global } = Cli::parse();
    if cfg!(debug_assertions) {
        eprintln!(
            "warning: results of an unoptimised build are not representative. Build with --release"
        );
    }
    // The load generator must not take a second core from the servers.
    program::run(&global, &mut Builder::new_current_thread(), run(command))
}

async fn run(command: Command) -> Result<()> {
    match command {
        Command::Versus(arguments) => versus::run(arguments).await,
        Command::Failover(arguments) => failover::run(arguments).await,
        Command::Http(arguments) => http::run(arguments).await,
    }
}
