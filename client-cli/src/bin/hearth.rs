//! `hearth`, the command-line client for a Hearth cluster.

use std::process::ExitCode;

use hearthdb_api::text::path::trim_variable;
use hearthdb_cli::exit_report::ExitReport;
use hearthdb_cli::support::output::Output;
use hearthdb_cli::support::supervisor;
use hearthdb_cli::{commands, usage};

/// Exports and reverts allocate rows on one thread and free them on another, which is slow with
/// glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    for (name, value) in std::env::vars_os() {
        let trimmed = trim_variable(value.clone());
        #[allow(unsafe_code, reason = "clap reads the variables itself")]
        if trimmed != value && name.as_encoded_bytes().starts_with(b"HEARTH_") {
            // SAFETY: No other thread has started.
            unsafe { std::env::set_var(name, trimmed) };
        }
    }
    run()
}

#[tokio::main(flavor = "current_thread")]
async fn run() -> ExitCode {
    if let Some(exit_code) = supervisor::run_if_requested().await {
        return exit_code;
    }
    let cli = match usage::parse_process_args() {
        Ok(cli) => cli,
        Err(exit_code) => return exit_code,
    };
    let exit_report = ExitReport::new(&cli);
    let mut output = Output::to_stdout(cli.output);
    let result = commands::run(cli, &mut output).await.and_then(|()| output.flush());
    exit_report.report(result)
}
