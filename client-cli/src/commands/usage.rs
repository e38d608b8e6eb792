//! The command line as it was typed, and what is said about a wrong one: a line, and a hint.

use std::env;
use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::parser::ValueSource;
use clap::{Command, CommandFactory, FromArgMatches};

use super::Cli;
use super::context::file::usual_place;
use super::ending::{Ending, wrong_usage};
use super::kv::Kv;
use super::output::Format;

/// The command line of this process; else the exit code, after everything was said: the help on stdout, or
/// what is wrong on stderr.
pub fn parsed() -> Result<Cli, ExitCode> {
    let args: Vec<OsString> = env::args_os().collect();
    let parsed = parse(command(), &args).map(|mut cli| {
        cli.connection.contexts = usual_place();
        cli
    });
    parsed.map_err(|error| {
        match error.kind() {
            ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                if let Err(failed) = error.print()
                    && failed.kind() != io::ErrorKind::BrokenPipe
                {
                    return Ending::default().exit_code(Err(failed.into()));
                }
            }
            _ => {
                let (what, hint) = message(&error, variable(&error, &args));
                wrong_usage(format(&args), &what, &hint);
            }
        }
        u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from)
    })
}

/// Reads `args`, and knows what of it is typed and what is from variables.
pub(super) fn parse<T>(command: Command, args: impl IntoIterator<Item = T>) -> Result<Cli, Error>
where
    T: Into<OsString> + Clone,
{
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let matches = command.try_get_matches_from(&args)?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    cli.connection.prefer_typed(&matches);
    if let super::Command::Lock(lock) = &mut cli.command {
        lock.has_separator = args.iter().any(|arg| arg == "--");
    }
    // clap's own conflicts would also apply to variables, which are only defaults.
    let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    if is_typed("token") && is_typed("token_file") {
        return Err(conflict("--token", "--token-file"));
    }
    if is_typed("output")
        && cli.output == Format::Table
        && matches!(cli.command, super::Command::Kv(Kv::Export(_)))
    {
        return Err(conflict("--output table", "kv export"));
    }
    Ok(cli)
}

fn conflict(argument: &str, other: &str) -> Error {
    let mut error = Error::new(ErrorKind::ArgumentConflict);
    error.insert(ContextKind::InvalidArg, ContextValue::String(argument.to_owned()));
    error.insert(ContextKind::PriorArg, ContextValue::String(other.to_owned()));
    error
}

/// The parser. A variable that is empty counts as none.
fn command() -> Command {
    Cli::command().mut_args(|arg| {
        let is_empty = arg.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty());
        if is_empty { arg.env(None::<&'static str>) } else { arg }
    })
}

/// The variable that a wrong value is from: without variables the command line is fine.
fn variable(error: &Error, args: &[OsString]) -> Option<String> {
    Cli::command().mut_args(|arg| arg.env(None::<&'static str>)).try_get_matches_from(args).ok()?;
    let wrong = error.get(ContextKind::InvalidArg)?.to_string();
    let mut command = Cli::command();
    // Only then do arguments show as they do in errors.
    command.build();
    let arg = command.get_arguments().find(|arg| arg.to_string() == wrong)?;
    Some(arg.get_env()?.to_string_lossy().into_owned())
}

/// The format that is asked for on a command line with something wrong in it.
fn format(args: &[OsString]) -> Format {
    let matches = command().ignore_errors(true).try_get_matches_from(args).ok();
    matches.and_then(|matches| matches.try_get_one("output").ok()?.copied()).unwrap_or_default()
}

/// What the parser found wrong, and what to do about it. `variable` is where the value is from, if not from the line.
fn message(error: &Error, variable: Option<String>) -> (String, String) {
    let context = |kind| error.get(kind).map(ToString::to_string).filter(|text| !text.is_empty());
    let argument = context(ContextKind::InvalidArg).unwrap_or_default();
    let named = variable.unwrap_or_else(|| format!("'{argument}'"));
    let value = context(ContextKind::InvalidValue).unwrap_or_default();
    let what = match error.kind() {
        ErrorKind::ValueValidation => {
            let cause = std::error::Error::source(error).map(ToString::to_string).unwrap_or_default();
            format!("invalid value '{value}' for {named}: {cause}")
        }
        ErrorKind::InvalidValue if value.is_empty() => format!("{named} needs a value"),
        ErrorKind::InvalidValue => {
            let possible = context(ContextKind::ValidValue).unwrap_or_default();
            format!("invalid value '{value}' for {named} [possible values: {possible}]")
        }
        ErrorKind::UnknownArgument => format!("unexpected argument {named} found"),
        ErrorKind::InvalidSubcommand => {
            format!(
                "unrecognized subcommand '{}'",
                context(ContextKind::InvalidSubcommand).unwrap_or_default()
            )
        }
        ErrorKind::MissingRequiredArgument => {
            format!("the following required arguments were not provided: {argument}")
        }
        ErrorKind::ArgumentConflict => match context(ContextKind::PriorArg) {
            Some(prior) if prior != argument => format!("the argument {named} cannot be used with '{prior}'"),
            _ => format!("the argument {named} is given more than once"),
        },
        kind => {
            let reason = kind.as_str().unwrap_or("it is not understood");
            if argument.is_empty() { reason.to_owned() } else { format!("{argument}: {reason}") }
        }
    };
    let similar = [
        (ContextKind::SuggestedArg, "argument"),
        (ContextKind::SuggestedSubcommand, "subcommand"),
        (ContextKind::SuggestedValue, "value"),
    ];
    let similar = similar.into_iter().find_map(|(kind, what)| Some((what, context(kind)?)));
    let hint = match (similar, context(ContextKind::Usage)) {
        (None, Some(usage)) if usage.contains("[-- <COMMAND>") && !argument.starts_with('-') => {
            format!("a command goes behind --: -- {argument}")
        }
        (None, _) if error.kind() == ErrorKind::InvalidSubcommand && is_about_keys(error) => {
            let name = context(ContextKind::InvalidSubcommand).unwrap_or_default();
            format!("it is about keys: `hearth kv {name}`")
        }
        (Some((what, similar)), _) => {
            // The most similar one is the last.
            format!("a similar {what} exists: '{}'", similar.rsplit(", ").next().unwrap_or_default())
        }
        (None, Some(usage)) => {
            // The words before the first placeholder.
            let words = usage.trim_start_matches("Usage:").split_whitespace();
            let words = words.take_while(|word| word.starts_with(|first: char| first.is_alphabetic()));
            format!("see `{} --help`", words.collect::<Vec<_>>().join(" "))
        }
        (None, None) => "see --help".to_owned(),
    };
    (what, hint)
}

/// Whether the unknown command is one of `hearth kv`.
fn is_about_keys(error: &Error) -> bool {
    let name = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
    Cli::command().find_subcommand("kv").is_some_and(|kv| kv.find_subcommand(name).is_some())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::message;
    use crate::commands::Cli;

    #[test]
    fn wrong_usage_is_one_line_and_a_hint() {
        for (line, expected) in [
            (
                "kv put k",
                "the following required arguments were not provided: <VALUE|--file <FILE>>\n  hint: see \
                 `hearth kv put --help`\n",
            ),
            (
                "kv put k v --tll 3s",
                "unexpected argument '--tll' found\n  hint: a similar argument exists: '--ttl'\n",
            ),
            (
                "kv get k --idempotency-key x",
                "unexpected argument '--idempotency-key' found\n  hint: see `hearth kv get --help`\n",
            ),
            (
                "kv put k v --ttl soon",
                "invalid value 'soon' for '--ttl <DURATION>': expected a duration such as 500ms, 10s or \
                 1h30m\n  hint: see --help\n",
            ),
            (
                "kv put k v --if-match 7 --if-absent",
                "the argument '--if-match <REVISION>' cannot be used with '--if-absent'\n  hint: see \
                 `hearth kv put --help`\n",
            ),
            (
                "age put Ann x",
                "invalid value 'x' for '<AGE>': expected a whole number from 0 to 150\n  hint: see --help\n",
            ),
            ("lock l echo", "unexpected argument 'echo' found\n  hint: a command goes behind --: -- echo\n"),
            ("put k v", "unrecognized subcommand 'put'\n  hint: it is about keys: `hearth kv put`\n"),
            ("kv gett k", "unrecognized subcommand 'gett'\n  hint: a similar subcommand exists: 'get'\n"),
            (
                "status -o xml",
                "invalid value 'xml' for '--output <FORMAT>' [possible values: table, json]\n  hint: see \
                 --help\n",
            ),
        ] {
            let error = Cli::try_parse_from(["hearth"].into_iter().chain(line.split(' '))).unwrap_err();
            let (what, hint) = message(&error, None);
            assert_eq!(format!("{what}\n  hint: {hint}\n"), expected, "{line}");
        }
    }
}
