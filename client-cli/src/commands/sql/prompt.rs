//! The interactive prompt of `hearth sql`.

use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;
use tokio::signal::unix::{SignalKind, signal};

use super::database::Database;
use super::script::is_complete;
use crate::data::printer::Layout;
use crate::support::failure::Failure;
use crate::support::output::Output;

const HELP: &str =
    "end each statement with a semicolon. Commands: .tables, .schema [TABLE], .refresh, .quit";
const QUIT_COMMANDS: [&str; 5] = [".quit", ".exit", r"\q", "quit", "exit"];
const HELP_COMMANDS: [&str; 3] = [".help", r"\?", "help"];

/// Runs statements until the input ends.
pub(super) async fn run(
    database: &mut Database,
    layout: Layout,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    // Without DuckDB, this fails before the first prompt.
    database.duckdb.execute("").await?;
    // The handler must be installed before the editor saves the one to restore.
    drop(signal(SignalKind::interrupt()).map_err(terminal_failure)?);
    let mut editor = DefaultEditor::new().map_err(terminal_failure)?;
    output.note(HELP);
    if database.snapshot.is_current() {
        output.note("all statements read the revision in the prompt, until you enter .refresh");
    }
    while let Some(input) = read_input(&mut editor, database).await? {
        let mut interrupts = signal(SignalKind::interrupt()).map_err(terminal_failure)?;
        let result = match input.trim().trim_end_matches(';') {
            "" => Ok(()),
            command if QUIT_COMMANDS.contains(&command) => break,
            command if HELP_COMMANDS.contains(&command) => output.line(HELP),
            ".refresh" => database.refresh().await,
            _ => tokio::select! {
                result = database.run(&input, layout, output) => result,
                _ = interrupts.recv() => Err(Failure::Failed("the query was interrupted".to_owned())),
            },
        };
        output.flush()?;
        if let Err(failure) = result {
            output.note(&failure.to_string());
        }
    }
    Ok(())
}

/// Returns a command or complete statements, or `None` at the end of the input.
async fn read_input(
    editor: &mut DefaultEditor,
    database: &mut Database,
) -> Result<Option<String>, Failure> {
    let first_prompt = format!("hearth@{}> ", database.snapshot.revision);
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
        // Text that cannot be split is not waited for: running it reports the error.
        if text.is_empty()
            || is_command
            || is_complete(text, &mut database.duckdb).await.unwrap_or(true)
        {
            editor.add_history_entry(text).map_err(terminal_failure)?;
            return Ok(Some(input));
        }
        input.push('\n');
    }
}

fn terminal_failure(error: impl std::fmt::Display) -> Failure {
    Failure::Failed(format!("cannot read from the terminal: {error}. Pass the statement instead"))
}
