//! Long-running fault tests, one per subcommand. `docs/internals/testing.md` describes them.
//!
//! ```text
//! cargo build --release
//! cargo run --release -p hearthdb-testkit -F programs --bin chaos -- --help
//! ```

mod etcd_differential;
#[cfg(target_os = "linux")]
mod fault_sweep;
mod nemesis;
mod peer_fuzz;
mod power_loss;
mod upgrade;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use hearthdb_testkit::program::{self, GlobalArguments};
use tokio::runtime::Builder;

/// Inject faults into local Hearth clusters and check their guarantees. Exits with 1 on failure.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    global: GlobalArguments,
}

#[derive(Subcommand)]
enum Command {
    Nemesis(nemesis::Arguments),
    EtcdDifferential(etcd_differential::Arguments),
    #[cfg(target_os = "linux")]
    FaultSweep(fault_sweep::Arguments),
    PeerFuzz(peer_fuzz::Arguments),
    PowerLoss(power_loss::Arguments),
    Upgrade(upgrade::Arguments),
}

fn main() -> ExitCode {
    let Cli { command, global } = Cli::parse();
    let mut runtime = match command {
        // Handing each response over to another thread would cost more than comparing it.
        Command::EtcdDifferential(_) => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    program::run(&global, &mut runtime, run(command))
}

async fn run(command: Command) -> Result<()> {
    match command {
        Command::Nemesis(arguments) => nemesis::run(arguments).await,
        Command::EtcdDifferential(arguments) => etcd_differential::run(arguments).await,
        #[cfg(target_os = "linux")]
        Command::FaultSweep(arguments) => fault_sweep::run(arguments).await,
        Command::PeerFuzz(arguments) => peer_fuzz::run(arguments).await,
        Command::PowerLoss(arguments) => power_loss::run(arguments).await,
        Command::Upgrade(arguments) => upgrade::run(arguments).await,
    }
}
