//! `hearthd`: one node of a Hearth cluster, or a whole cluster for trying things out.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use hearth_node::compute::very_important_value;
use hearth_node::config::{self, Task};
use hearth_node::{dev, node, orphans, recovery, runtime};
use rustix::fs::Mode;

/// How long work that is left over may hold up the end of this process. Nothing depends on it.
const LEFT_WORK_MAX: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let task = match config::load(std::env::args_os()) {
        Ok(task) => task,
        Err(error) => {
            complain(&error);
            return ExitCode::from(2);
        }
    };
    let done = match task {
        Task::Print(text) => print(&text),
        Task::Check(options) => node::check(&options).and_then(|()| {
            options.doubts().for_each(|doubt| complain(&format!("warning: {doubt}")));
            print("the configuration is valid\n")
        }),
        Task::VeryImportantValue { lock } => Ok(ExitCode::from(very_important_value::run(lock.into_iter()))),
        Task::Dev(options) => run(dev::run(options)),
        Task::Bootstrap(options) => recovery::bootstrap(&options).and_then(|text| print(&text)),
        Task::Restore(options) => run(recovery::restore(options)).and_then(|text| print(&text)),
        Task::Recover(options) => run(recovery::recover(options)).and_then(|text| print(&text)),
        Task::Node(options) => run(node::run(*options)),
    };
    done.unwrap_or_else(|error| {
        complain(&one_line(&error));
        ExitCode::FAILURE
    })
}

fn run<T>(task: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Data and logs are for the user of this process alone, whatever it was started with.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let runtime = runtime::new()?;
    let ended = runtime.block_on(async {
        tokio::select! {
            ended = task => ended,
            never = orphans::reap() => match never {},
        }
    });
    // Dropping it would wait for work that cannot be broken off, such as a state that loads.
    runtime.shutdown_timeout(LEFT_WORK_MAX);
    ended
}

/// Writes a result. That nobody reads it any more, as in `hearthd --help | head`, is no failure.
fn print(text: &str) -> anyhow::Result<ExitCode> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context("standard output"),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Tells the user what is wrong.
fn complain(what: &impl Display) {
    // A closed stderr leaves nowhere to complain to.
    let _ = writeln!(io::stderr(), "hearthd: {what}");
}

/// The error and its causes; many texts already end with that of their cause.
fn one_line(error: &anyhow::Error) -> String {
    let mut line = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !line.ends_with(&cause) {
            line.push_str(": ");
            line.push_str(&cause);
        }
    }
    line
}
