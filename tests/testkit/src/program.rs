//! Start-up and shutdown of the `bench` and `chaos` programs.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use tokio::runtime::Builder;

use crate::binary;

/// Arguments that every subcommand accepts.
#[derive(Debug, clap::Args)]
pub struct GlobalArguments {
    /// Server executable to run [default: the hearthd next to this program].
    #[arg(long, global = true, value_name = "PATH")]
    hearthd: Option<PathBuf>,
}

/// Runs `command` until it finishes or Ctrl-C is pressed. On failure, prints the error and returns
/// exit code 1.
pub fn run(
    arguments: &GlobalArguments,
    runtime: &mut Builder,
    command: impl Future<Output = Result<()>>,
) -> ExitCode {
    let interruptible = async {
        if let Some(path) = &arguments.hearthd {
            binary::use_hearthd(path)?;
        }
        // Dropping the command kills its servers and removes their data.
        tokio::select! {
            result = command => result,
            _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
        }
    };
    let runtime = runtime.worker_threads(2).enable_all().build().context("start the runtime");
    match runtime.and_then(|runtime| runtime.block_on(interruptible)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
