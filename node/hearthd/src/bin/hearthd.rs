//! `hearthd`: runs one node of a Hearth cluster, or a complete development cluster.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use hearth_compute::very_important_value;
use hearth_node::runtime;
use hearthd::config::{self, Action};
use hearthd::{dev, node, reaper, recovery};
use rustix::fs::Mode;

/// Maximum time that remaining background work may delay process exit. Nothing depends on that work
/// finishing.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let action = match config::load(std::env::args_os()) {
        Ok(action) => action,
        Err(error) => {
            print_error(&error);
            return ExitCode::from(2);
        }
    };
    let result = match action {
        Action::Print(text) => print(&text),
        Action::Completions { shell } => print(&config::completion_script(shell)),
        Action::Man { directory } => config::write_man_pages(&directory)
            .map(|()| ExitCode::SUCCESS)
            .with_context(|| format!("cannot write to {}", directory.display())),
        Action::CheckConfig(options, clients) => {
            node::check(&options, &clients).and_then(|found| {
                found.iter().for_each(|warning| print_error(&format!("warning: {warning}")));
                options.warnings().for_each(|warning| print_error(&format!("warning: {warning}")));
                print("the configuration is valid\n")
            })
        }
        Action::VeryImportantValue { lock } => {
            Ok(ExitCode::from(very_important_value::run(lock.into_iter())))
        }
        Action::Dev(options) => run(dev::run(options)),
        Action::Bootstrap(options) => recovery::bootstrap(&options).and_then(|text| print(&text)),
        Action::Restore(options) => run(recovery::restore(options)).and_then(|text| print(&text)),
        Action::Recover(options) => run(recovery::recover(options)).and_then(|text| print(&text)),
        Action::Node(options) => run(node::run(*options)),
    };
    result.unwrap_or_else(|error| {
        print_error(&format_error_chain(&error));
        ExitCode::FAILURE
    })
}

fn run<T>(task: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Make data and logs accessible only to this user, regardless of the inherited umask.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let runtime = runtime::new()?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = task => result,
            never = reaper::reap() => match never {},
        }
    });
    // Dropping the runtime would wait for work that cannot be cancelled, such as loading the state.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    result
}

/// Writes `text` to stdout. A broken pipe, as in `hearthd --help | head`, is not an error.
fn print(text: &str) -> anyhow::Result<ExitCode> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("standard output")
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Prints an error or warning to stderr.
fn print_error(message: &impl Display) {
    // If stderr is closed, there is nowhere to report the failure.
    let _ = writeln!(io::stderr(), "hearthd: {message}");
}

/// Formats the error and its causes on one line, skipping a cause that the message already ends
/// with.
fn format_error_chain(error: &anyhow::Error) -> String {
    let mut line = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !line.ends_with(&cause) {
            line.push_str(": ");
            line.push_str(&cause);
        }
    }
    line
}
