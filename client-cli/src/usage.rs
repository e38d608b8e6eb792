//! Parses the command line.

use std::any::TypeId;
use std::env;
use std::error::Error as _;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::parser::ValueSource;
use clap::{Command, CommandFactory, FromArgMatches};
use hearth_client::endpoint::EndpointError;
use hearthdb_api::text::path::expand_path;

use super::exit_report::ExitReport;
use super::support::context_file::default_path;
use crate::commands::kv::Kv;
use crate::commands::table::Table;
use crate::commands::{Cli, Command as Subcommand};
use crate::etcdctl_hints::add_hint;
use crate::support::connection::variables::Variables;
use crate::support::credentials::Sensitive;
use crate::support::next_command::PrintedConnection;
use crate::support::output::{Format, redact};

/// Parses this process's command line. For help, version and usage errors, prints the message and
/// returns the exit code instead.
pub fn parse_process_args() -> Result<Cli, ExitCode> {
    let parsed = parse(command(), env::args_os()).map(|mut cli| {
        cli.connection.contexts = default_path();
        cli.connection.finds_token = true;
        cli.connection.variables = Variables::of_process();
        cli.connection.to_printed().install();
        cli
    });
    parsed.map_err(|error| {
        if let Err(print_error) = error.print()
            && !error.use_stderr()
        {
            return ExitReport::default().report(Err(print_error.into()));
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
    let matches = expand_paths(command)
        .try_get_matches_from(&args)
        .map_err(|error| hide_secrets(add_hint(error, &args), &args))?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    cli.connection.password = Sensitive::from_variable("HEARTH_PASSWORD");
    cli.connection.prefer_flags(&matches);
    cli.connection.printed = PrintedConnection::new(&matches);
    if let Subcommand::Lock(lock) = &mut cli.command {
        lock.has_separator = args.iter().any(|arg| arg == "--");
    }
    // Checked by hand because clap's conflicts would also apply to environment variables, which are
    // only defaults.
    let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    for token in ["token", "token_file"] {
        for other in ["token_file", "user", "password_file"] {
            if token != other && is_flag(token) && is_flag(other) {
                let flag = |id: &str| format!("--{}", id.replace('_', "-"));
                return Err(conflict(&flag(token), &flag(other)));
            }
        }
    }
    let other_format = match (&cli.command, cli.output) {
        (Subcommand::Kv(Kv::Export(_)), Format::Table) => Some(("--output table", "kv export")),
        (Subcommand::Table(Table::Export(_)), Format::Table) => {
            Some(("--output table", "table export"))
        }
        (Subcommand::Sql(sql), _) if sql.csv => Some(("--output", "--csv")),
        _ => None,
    };
    if let Some((argument, other)) = other_format.filter(|_| is_flag("output")) {
        return Err(conflict(argument, other));
    }
    Ok(cli)
}

/// Removes the input that `error` quotes if it may be a secret.
fn hide_secrets(mut error: Error, args: &[OsString]) -> Error {
    // A comma in a URL's password splits the URL, and leaves `user:password` as an endpoint.
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    if matches!(cause, Some(EndpointError::Credentials | EndpointError::PortInvalid)) {
        error.insert(ContextKind::InvalidValue, ContextValue::String("…".to_owned()));
    }
    // The last word of `--user NAME PASSWORD` or `--user=NAME PASSWORD`.
    let words = Vec::from_iter(args.iter().flat_map(|arg| match arg.to_str() {
        Some(flag) if flag.starts_with("--") => flag.splitn(2, '=').collect(),
        other => Vec::from_iter(other),
    }));
    let follows_user = |word: &str| words.windows(3).any(|it| it[0] == "--user" && it[2] == word);
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(word)) = error.get(kind)
            && !word.starts_with('-')
            && follows_user(word)
        {
            error.insert(kind, ContextValue::String("…".to_owned()));
        }
    }
    let text = error.to_string();
    let redacted = redact(&text);
    match redacted.strip_prefix("error: ") {
        Some(message) if redacted != text => {
            Error::raw(error.kind(), format!("{}\n", message.trim_end()))
        }
        _ => error,
    }
}

fn conflict(argument: &str, other: &str) -> Error {
    let mut error = Error::new(ErrorKind::ArgumentConflict);
    error.insert(ContextKind::InvalidArg, ContextValue::String(argument.to_owned()));
    error.insert(ContextKind::PriorArg, ContextValue::String(other.to_owned()));
    error
}

/// Returns the parser. Empty environment variables are parsed as unset; see [`Variables`].
fn command() -> Command {
    // Any of the variables may hold a misplaced secret.
    without_empty_variables(Cli::command().mut_args(|arg| arg.hide_env_values(true)))
}

fn expand_paths(command: Command) -> Command {
    command.mut_subcommands(expand_paths).mut_args(|arg| {
        if arg.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
            return arg;
        }
        arg.value_parser(PathBufValueParser::new().try_map(expand_path))
    })
}

fn without_empty_variables(command: Command) -> Command {
    command.mut_subcommands(without_empty_variables).mut_args(|arg| {
        let is_empty = arg.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty());
        if is_empty { arg.env(None::<&'static str>) } else { arg }
    })
}
