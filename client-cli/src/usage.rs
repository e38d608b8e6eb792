//! Parses the command line and reports usage errors as one line plus a hint.

use std::ffi::OsString;
use std::process::ExitCode;
use std::{env, io};

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::parser::ValueSource;
use clap::{Command, CommandFactory, FromArgMatches};

use super::exit_report::{ExitReport, print_usage_error};
use super::support::context_file::default_path;
use crate::commands::Cli;
use crate::commands::kv::Kv;
use crate::support::output::Format;

/// Parses this process's command line. For help, version and usage errors, prints the message and
/// returns the exit code instead.
pub fn parse_process_args() -> Result<Cli, ExitCode> {
    let args: Vec<OsString> = env::args_os().collect();
    let parsed = parse(command(), &args).map(|mut cli| {
        cli.connection.contexts = default_path();
        cli
    });
    parsed.map_err(|error| {
        match error.kind() {
            ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                if let Err(print_error) = error.print()
                    && print_error.kind() != io::ErrorKind::BrokenPipe
                {
                    return ExitReport::default().report(Err(print_error.into()));
                }
            }
            _ => {
                let (description, hint) = describe_error(&error, offending_variable(&error, &args));
                print_usage_error(requested_format(&args), &description, &hint);
            }
        }
        u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from)
    })
}

/// Parses `args`, distinguishing flags from environment variables.
pub(crate) fn parse<T>(command: Command, args: impl IntoIterator<Item = T>) -> Result<Cli, Error>
where
    T: Into<OsString> + Clone,
{
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let matches = command.try_get_matches_from(&args)?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    cli.connection.prefer_flags(&matches);
    if let crate::commands::Command::Lock(lock) = &mut cli.command {
        lock.has_separator = args.iter().any(|arg| arg == "--");
    }
    // Checked by hand because clap's conflicts would also apply to environment variables, which are
    // only defaults.
    let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    if is_flag("token") && is_flag("token_file") {
        return Err(conflict("--token", "--token-file"));
    }
    if is_flag("output")
        && cli.output == Format::Table
        && matches!(cli.command, crate::commands::Command::Kv(Kv::Export(_)))
    {
        return Err(conflict("--output table", "kv export"));
    }
    Ok(cli)
}

fn conflict(argument: &str, other: &str) -> Error {
    let mut error = Error::new(ErrorKind::ArgumentConflict);
    error.insert(
        ContextKind::InvalidArg,
        ContextValue::String(argument.to_owned()),
    );
    error.insert(
        ContextKind::PriorArg,
        ContextValue::String(other.to_owned()),
    );
    error
}

/// Returns the parser. Empty environment variables are treated as unset.
fn command() -> Command {
    Cli::command().mut_args(|arg| {
        let is_empty = arg
            .get_env()
            .and_then(env::var_os)
            .is_some_and(|value| value.is_empty());
        if is_empty {
            arg.env(None::<&'static str>)
        } else {
            arg
        }
    })
}

/// Returns the environment variable that supplied an invalid value, if the command line is valid
/// without variables.
fn offending_variable(error: &Error, args: &[OsString]) -> Option<String> {
    Cli::command()
        .mut_args(|arg| arg.env(None::<&'static str>))
        .try_get_matches_from(args)
        .ok()?;
    let invalid = error.get(ContextKind::InvalidArg)?.to_string();
    let mut command = Cli::command();
    // Arguments are formatted as in error messages only after `build`.
    command.build();
    let arg = command
        .get_arguments()
        .find(|arg| arg.to_string() == invalid)?;
    Some(arg.get_env()?.to_string_lossy().into_owned())
}

/// Extracts the requested output format from an invalid command line.
fn requested_format(args: &[OsString]) -> Format {
    let matches = command()
        .ignore_errors(true)
        .try_get_matches_from(args)
        .ok();
    matches
        .and_then(|matches| matches.try_get_one("output").ok()?.copied())
        .unwrap_or_default()
}

/// Returns the error message and the hint for a parse error. `variable` is the environment variable
/// that supplied the value, if any.
fn describe_error(error: &Error, variable: Option<String>) -> (String, String) {
    let context = |kind| {
        error
            .get(kind)
            .map(ToString::to_string)
            .filter(|text| !text.is_empty())
    };
    let argument = context(ContextKind::InvalidArg).unwrap_or_default();
    let source_name = variable.unwrap_or_else(|| format!("'{argument}'"));
    let value = context(ContextKind::InvalidValue).unwrap_or_default();
    let label = match error.kind() {
        ErrorKind::ValueValidation => {
            let cause = std::error::Error::source(error)
                .map(ToString::to_string)
                .unwrap_or_default();
            format!("invalid value '{value}' for {source_name}: {cause}")
        }
        ErrorKind::InvalidValue if value.is_empty() => format!("{source_name} requires a value"),
        ErrorKind::InvalidValue => {
            let possible = context(ContextKind::ValidValue).unwrap_or_default();
            format!("invalid value '{value}' for {source_name} [possible values: {possible}]")
        }
        ErrorKind::UnknownArgument => format!("unexpected argument {source_name} found"),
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
            Some(prior) if prior != argument => {
                format!("the argument {source_name} cannot be used with '{prior}'")
            }
            _ => format!("the argument {source_name} was given more than once"),
        },
        kind => {
            let reason = kind.as_str().unwrap_or("invalid usage");
            if argument.is_empty() {
                reason.to_owned()
            } else {
                format!("{argument}: {reason}")
            }
        }
    };
    let similar = [
        (ContextKind::SuggestedArg, "argument"),
        (ContextKind::SuggestedSubcommand, "subcommand"),
        (ContextKind::SuggestedValue, "value"),
    ];
    let similar = similar
        .into_iter()
        .find_map(|(kind, label)| Some((label, context(kind)?)));
    let hint = match (similar, context(ContextKind::Usage)) {
        (None, Some(usage)) if usage.contains("[-- <COMMAND>") && !argument.starts_with('-') => {
            format!("put the command after --: -- {argument}")
        }
        (None, _) if error.kind() == ErrorKind::InvalidSubcommand && is_kv_subcommand(error) => {
            let name = context(ContextKind::InvalidSubcommand).unwrap_or_default();
            format!("did you mean `hearth kv {name}`?")
        }
        (Some((label, similar)), _) => {
            // The best suggestion comes last.
            format!(
                "a similar {label} exists: '{}'",
                similar.rsplit(", ").next().unwrap_or_default()
            )
        }
        (None, Some(usage)) => {
            // The words before the first placeholder.
            let words = usage.trim_start_matches("Usage:").split_whitespace();
            let words =
                words.take_while(|word| word.starts_with(|first: char| first.is_alphabetic()));
            format!("see `{} --help`", words.collect::<Vec<_>>().join(" "))
        }
        (None, None) => "see --help".to_owned(),
    };
    (label, hint)
}

/// Returns whether the unknown subcommand exists under `hearth kv`.
fn is_kv_subcommand(error: &Error) -> bool {
    let name = error
        .get(ContextKind::InvalidSubcommand)
        .map(ToString::to_string)
        .unwrap_or_default();
    Cli::command()
        .find_subcommand("kv")
        .is_some_and(|kv| kv.find_subcommand(name).is_some())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::describe_error;
    use crate::commands::Cli;

    #[test]
    fn usage_error_is_one_line_with_hint() {
        for (line, expected) in [
            (
                "kv put k",
                "the following required arguments were not provided: <VALUE|--file <FILE>>\n  \
                 hint: see `hearth kv put --help`\n",
            ),
            (
                "kv put k v --tll 3s",
                "unexpected argument '--tll' found\n  hint: a similar argument exists: '--ttl'\n",
            ),
            (
                "kv get k --idempotency-key x",
                "unexpected argument '--idempotency-key' found\n  hint: see `hearth kv get \
                 --help`\n",
            ),
            (
                "kv put k v --ttl soon",
                "invalid value 'soon' for '--ttl <DURATION>': expected a duration such as 500ms, \
                 10s or 1h30m\n  hint: see --help\n",
            ),
            (
                "kv put k v --if-match 7 --if-absent",
                "the argument '--if-match <REVISION>' cannot be used with '--if-absent'\n  hint: \
                 see `hearth kv put --help`\n",
            ),
            (
                "age put Ann x",
                "invalid value 'x' for '<AGE>': expected an integer from 0 to 150\n  hint: see \
                 --help\n",
            ),
            (
                "lock l echo",
                "unexpected argument 'echo' found\n  hint: put the command after --: -- echo\n",
            ),
            (
                "put k v",
                "unrecognized subcommand 'put'\n  hint: did you mean `hearth kv put`?\n",
            ),
            (
                "kv gett k",
                "unrecognized subcommand 'gett'\n  hint: a similar subcommand exists: 'get'\n",
            ),
            (
                "status -o xml",
                "invalid value 'xml' for '--output <FORMAT>' [possible values: table, json]\n  \
                 hint: see --help\n",
            ),
        ] {
            let error =
                Cli::try_parse_from(["hearth"].into_iter().chain(line.split(' '))).unwrap_err();
            let (description, hint) = describe_error(&error, None);
            assert_eq!(
                format!("{description}\n  hint: {hint}\n"),
                expected,
                "{line}"
            );
        }
    }
}
