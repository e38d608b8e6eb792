//! The interactive prompt of `hearth sql`.

use std::io;

use rusqlite::InterruptHandle;
use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};

use super::database::{Database, INTERRUPTED};
use crate::data::printer::Layout;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::sys::sqlite::is_complete;

const HELP: &str = "end each SQLite statement with a semicolon. Commands: .tables, .schema [TABLE], .refresh, .quit";
const QUIT_COMMANDS: [&str; 5] = [".quit", ".exit", r"\q", "quit", "exit"];
const HELP_COMMANDS: [&str; 3] = [".help", r"\?", "help"];

/// Runs statements until the input ends.
pub(super) async fn run(
    mut database: Database,
    layout: Layout,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    interrupt_on_ctrl_c(database.interrupt_handle()).map_err(terminal_failure)?;
    let mut editor = DefaultEditor::new().map_err(terminal_failure)?;
    output.note(HELP);
    if database.snapshot.is_current() {
        output.note("all statements read the revision in the prompt, until you enter .refresh");
    }
    while let Some(input) = read_input(&mut editor, database.snapshot.revision)? {
        let result = match input.trim().trim_end_matches(';') {
            "" => Ok(()),
            command if QUIT_COMMANDS.contains(&command) => break,
            command if HELP_COMMANDS.contains(&command) => output.line(HELP),
            ".refresh" => database.refresh().await,
            _ => tokio::select! {
                result = database.run(&input, layout, output) => result,
                Ok(()) = ctrl_c() => Err(Failure::Failed(INTERRUPTED.to_owned())),
            },
        };
        output.flush()?;
        if let Err(failure) = result {
            output.note(&failure.to_string());
        }
    }
    Ok(())
}

/// A query blocks this thread, so another one waits for the signal, until the process ends.
fn interrupt_on_ctrl_c(query: InterruptHandle) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    // The handler must be installed before the editor saves the one to restore.
    let mut signals = {
        let _context = runtime.enter();
        signal(SignalKind::interrupt())?
    };
    let wait = move || {
        while runtime.block_on(signals.recv()).is_some() {
            query.interrupt();
        }
    };
    std::thread::Builder::new().spawn(wait).map(drop)
}

/// Returns a command or complete statements, or `None` at the end of the input.
fn read_input(editor: &mut DefaultEditor, revision: u64) -> Result<Option<String>, Failure> {
    let first_prompt = format!("hearth@{revision}> ");
    let next_prompt = format!("{:>1$}", "...> ", first_prompt.len());
    let mut input = String::new();
    loop {
        match editor.readline(if input.is_empty() { &first_prompt } else { &next_prompt }) {
            Ok(line) => input += &line,
            Err(ReadlineError::Interrupted) => return Ok(Some(String::new())),
            Err(ReadlineError::Eof) => return Ok(None),
            Err(error) => return Err(terminal_failure(error)),
        }
        let text = input.trim();
        let is_command = text.starts_with(['.', '\\'])
            || QUIT_COMMANDS.contains(&text)
            || HELP_COMMANDS.contains(&text);
        if text.is_empty() || is_command || is_complete(text) {
            editor.add_history_entry(text).map_err(terminal_failure)?;
            return Ok(Some(input));
        }
        input.push('\n');
    }
}

fn terminal_failure(error: impl std::fmt::Display) -> Failure {
    Failure::Failed(format!("cannot read from the terminal: {error}. Pass the statement instead"))
}
