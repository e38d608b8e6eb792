//! Configuration: flags over environment over file over defaults, all from one list of keys.
//!
//! `Settings` is that list: a field is a key, and nothing else has to be said of it. As a flag it is
//! `--raft-heartbeat-interval`, in the environment `HEARTH_RAFT_HEARTBEAT_INTERVAL`, in the file `heartbeat_interval`
//! under `[raft]`, or `raft_heartbeat_interval` at the top. What variables and the file say is handed to the same parser
//! as if it had been flags, so that there is one set of names, one validation and one text for each key. An error names
//! what was typed: the flag, the variable, or the line of the file. A key that is not in the list is an error.
//!
//! [`load`] makes [`NodeOptions`] of them, once, for a start and for `--check-config` alike.

mod checks;
mod file;
pub(crate) mod metrics;
pub mod options;
mod print;
mod settings;
mod sources;
mod values;

use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::config::file::Entry;
use crate::config::options::NodeOptions;
use crate::config::print::Secrets;
use crate::config::settings::Settings;
use crate::config::sources::{Source, Sources, documented};
use crate::descriptors;
use crate::dev::options::DevOptions;
use crate::recovery::{BootstrapOptions, RecoverOptions, RestoreOptions};

/// One node of a Hearth cluster: a replicated key-value store and compute endpoints over HTTP.
///
/// Without arguments it is a cluster of one, with its data in ./hearth-data and HTTP on
/// 127.0.0.1:8080.
#[derive(Debug, Parser)]
#[command(name = "hearthd", version, max_term_width = 100, args_conflicts_with_subcommands = true)]
struct Cli {
    /// What to run instead of a node
    #[command(subcommand)]
    command: Option<Command>,

    /// TOML file with the keys below; see --print-config for its form
    #[arg(long, value_name = "FILE", env = CONFIG)]
    config: Option<PathBuf>,

    /// Check the configuration as a start does, say what is wrong with it, and exit
    #[arg(long)]
    check_config: bool,

    /// Print the effective configuration as a file, and exit
    #[arg(long)]
    print_config: bool,

    /// The keys
    #[command(flatten)]
    settings: Settings,
}

/// What `hearthd` can be besides a node.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster of several nodes on this machine, for trying things out
    Dev(DevOptions),
    /// Permit an empty node with bootstrap = "manual" to create a new cluster, once
    Bootstrap(BootstrapOptions),
    /// Make a node of a new cluster from a backup, in an empty data directory
    Restore(RestoreOptions),
    /// Make the only member of a new cluster from a stopped node whose cluster has lost its majority
    Recover(RecoverOptions),
    /// Be the program that /local_program runs by default
    #[command(hide = true)]
    VeryImportantValue {
        /// File to wait for
        lock: Option<OsString>,
    },
}

/// What the command line asks for.
#[derive(Debug)]
pub enum Task {
    /// Run a node.
    Node(Box<NodeOptions>),
    /// Say whether a node could run.
    Check(Box<NodeOptions>),
    /// Run a cluster on this machine.
    Dev(DevOptions),
    /// Permit one bootstrap.
    Bootstrap(BootstrapOptions),
    /// Make a node from a backup.
    Restore(RestoreOptions),
    /// Make a cluster from the node that is left.
    Recover(RecoverOptions),
    /// Be the program that `/local_program` runs by default.
    VeryImportantValue {
        /// The file to wait for.
        lock: Option<OsString>,
    },
    /// Print this: the help, the version or the configuration.
    Print(String),
}

/// A flag, a variable, a key or a value is wrong. The text is one line for the user.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

/// The variable of `--config`.
const CONFIG: &str = "HEARTH_CONFIG";

/// Reads the command line, the environment and the file.
///
/// # Errors
/// [`ConfigError`], naming what was typed.
pub fn load(args: impl IntoIterator<Item = OsString>) -> Result<Task, ConfigError> {
    task(args.into_iter().collect(), |name| std::env::var_os(name))
}

fn task(args: Vec<OsString>, variable: impl Fn(&OsStr) -> Option<OsString>) -> Result<Task, ConfigError> {
    // Variables are read below, so that an error names them.
    let without_variables = |command: clap::Command| command.mut_args(|arg| arg.env(None::<&'static str>));
    let command = without_variables(Cli::command()).mut_subcommands(without_variables);
    let nothing = Sources::default();
    let matches = match command.clone().try_get_matches_from(&args) {
        Ok(matches) => matches,
        Err(error) if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            // The help shows the variables.
            let full = Cli::command().try_get_matches_from(&args).err().unwrap_or(error);
            return Ok(Task::Print(full.render().to_string()));
        }
        Err(error) => return Err(ConfigError(reason(&error, &nothing))),
    };

    let given = |name: &OsStr| variable(name).filter(|value| !value.is_empty());
    let mut sources = Sources::default();
    // What is run, and how many words of the command line say so.
    let (flags, words) = match matches.subcommand() {
        Some((name, matches)) => {
            let keys = Cli::command().find_subcommand(name).cloned().unwrap_or_default();
            (flags(&keys, matches, given, &[], &mut sources)?, 2)
        }
        None => {
            let typed =
                Cli::from_arg_matches(&matches).map_err(|error| ConfigError(reason(&error, &nothing)))?;
            let entries = match (&typed.config, given(CONFIG.as_ref())) {
                (Some(path), _) => read(path, &path.display().to_string())?,
                (None, Some(path)) => read(path.as_ref(), &format!("{CONFIG}: {}", path.display()))?,
                (None, None) => Vec::new(),
            };
            (flags(&Settings::keys(), &matches, given, &entries, &mut sources)?, 1)
        }
    };
    let (before, rest) = args.split_at(args.len().min(words));
    let all = [before, &flags[..], rest].concat();
    let Cli { command, mut settings, print_config, check_config, .. } = command
        .try_get_matches_from(all)
        .and_then(|matches| Cli::from_arg_matches(&matches))
        .map_err(|error| ConfigError(reason(&error, &sources)))?;

    match command {
        Some(Command::Dev(options)) => return Ok(Task::Dev(options)),
        Some(Command::Bootstrap(options)) => return Ok(Task::Bootstrap(options)),
        Some(Command::Restore(options)) => return Ok(Task::Restore(options)),
        Some(Command::Recover(options)) => return Ok(Task::Recover(options)),
        Some(Command::VeryImportantValue { lock }) => return Ok(Task::VeryImportantValue { lock }),
        None => {}
    }
    if !sources.has("name") {
        settings.name = settings.usual_name();
    }
    fit_defaults_to_descriptor_limit(&mut settings, &sources);
    let options = NodeOptions::new(&settings, |key| sources.name_of(key))
        .map_err(|wrong| ConfigError(format!("{}: {}", sources.name_of(wrong.key), wrong.reason)))?;
    Ok(if print_config {
        Task::Print(print::to_toml(&settings, Secrets::Shown))
    } else if check_config {
        Task::Check(Box::new(options))
    } else {
        Task::Node(Box::new(options))
    })
}

/// Lowers the defaults that need more file descriptors than are available. Explicit values are kept, so that
/// the node can warn about them at startup.
fn fit_defaults_to_descriptor_limit(settings: &mut Settings, sources: &Sources) {
    let available = descriptors::available(
        settings.http_admin_listen.as_deref(),
        settings.http_connections_max,
        settings.compute_local_program_running_max,
    );
    // Startup and --check-config report a limit that is too low for any node.
    let Some(available) = available else { return };
    if !sources.has("http_connections_max") {
        settings.http_connections_max = available.connections;
    }
    if !sources.has("compute_local_program_running_max") {
        settings.compute_local_program_running_max = available.programs;
    }
}

/// Flags for those `keys` that are in a variable or in `entries` of the file, and not on the command line. Notes where
/// each key comes from.
fn flags(
    keys: &clap::Command,
    typed: &ArgMatches,
    variable: impl Fn(&OsStr) -> Option<OsString>,
    entries: &[(String, Entry)],
    sources: &mut Sources,
) -> Result<Vec<OsString>, ConfigError> {
    let mut flags = Vec::new();
    for key in keys.get_arguments() {
        let id = key.get_id().as_str();
        if typed.value_source(id) == Some(ValueSource::CommandLine) {
            sources.note(id, Source::Flag);
            continue;
        }
        let in_variable = key.get_env().and_then(|name| Some((name, variable(name)?)));
        let values = if let Some((name, value)) = in_variable {
            let name = name.to_string_lossy().into_owned();
            let values =
                in_one_text(key, value).map_err(|reason| ConfigError(format!("{name}: {reason}")))?;
            sources.note(id, Source::Variable(name));
            values
        } else if let Some((file, entry)) = entries.iter().find(|(_, entry)| entry.key == id) {
            sources.note(id, Source::Line(file.clone(), entry.line));
            entry.values.iter().map(OsString::from).collect()
        } else {
            continue;
        };
        let given = as_flags(key, values);
        flags.extend(given.map_err(|reason| ConfigError(format!("{}: {reason}", sources.name_of(id))))?);
    }
    Ok(flags)
}

/// The entries of the file, each with the file's name; `shown` says which file is read.
fn read(path: &Path, shown: &str) -> Result<Vec<(String, Entry)>, ConfigError> {
    let file = path.display();
    let keys = Settings::keys();
    let mut entries: Vec<(String, Entry)> = Vec::new();
    for entry in file::read(path).map_err(|reason| ConfigError(format!("{shown}: {reason}")))? {
        let Entry { key, line, .. } = &entry;
        if !keys.get_arguments().any(|arg| arg.get_id() == key.as_str()) {
            let (unknown, suggestion) = (documented(key), file::suggestion(key, &keys));
            return Err(ConfigError(format!("{file}: line {line}: unknown key {unknown}{suggestion}")));
        }
        if let Some((_, first)) = entries.iter().find(|(_, other)| other.key == *key) {
            return Err(ConfigError(format!(
                "{file}: line {line}: {} is there twice, first in line {}",
                documented(key),
                first.line
            )));
        }
        entries.push((file.to_string(), entry));
    }
    Ok(entries)
}

/// What a variable holds: one value, or several for a list. And for a switch, what people write for yes and no.
fn in_one_text(key: &Arg, value: OsString) -> Result<Vec<OsString>, String> {
    let Some(text) = value.to_str() else { return Ok(vec![value]) };
    match key.get_action() {
        ArgAction::SetTrue => Ok(vec![values::truth(text)?.to_string().into()]),
        ArgAction::Append if text.trim_start().starts_with('[') => {
            Ok(file::list(text)?.into_iter().map(OsString::from).collect())
        }
        // A blank may be what the program wants.
        ArgAction::Append if key.get_id() == "compute_local_program_args" => {
            Ok(text.split(',').map(OsString::from).collect())
        }
        ArgAction::Append => Ok(text.split(',').map(|item| item.trim().into()).collect()),
        _ => Ok(vec![value]),
    }
}

/// The flags that give a key these values.
fn as_flags(key: &Arg, values: Vec<OsString>) -> Result<Vec<OsString>, String> {
    let flag = format!("--{}", key.get_long().unwrap_or_default());
    if matches!(key.get_action(), ArgAction::SetTrue) {
        return match values.as_slice() {
            [value] if value == "true" => Ok(vec![flag.into()]),
            [value] if value == "false" => Ok(Vec::new()),
            _ => Err("must be true or false".to_owned()),
        };
    }
    let with_value = |value: OsString| {
        let mut argument = OsString::from(format!("{flag}="));
        argument.push(value);
        argument
    };
    Ok(values.into_iter().map(with_value).collect())
}

/// What the parser found wrong, on one line.
fn reason(error: &clap::Error, sources: &Sources) -> String {
    let context = |kind| error.get(kind).map(ToString::to_string).filter(|text| !text.is_empty());
    let argument = context(ContextKind::InvalidArg).unwrap_or_default();
    let name = sources.name_of_flag(argument.split(' ').next().unwrap_or_default());
    match (error.kind(), context(ContextKind::InvalidValue)) {
        (ErrorKind::ValueValidation, Some(value)) => {
            let cause = error.source().map(ToString::to_string).unwrap_or_default();
            format!("invalid value {value:?} for {name}: {cause}")
        }
        (ErrorKind::InvalidValue, None) => format!("{name} needs a value"),
        (ErrorKind::TooManyValues, Some(value)) => format!("{name} takes no value, and has {value:?}"),
        (ErrorKind::UnknownArgument, _) => match context(ContextKind::SuggestedArg) {
            Some(similar) => format!("unexpected argument {argument}; did you mean {similar}?"),
            None => format!("unexpected argument {argument}"),
        },
        (ErrorKind::InvalidSubcommand, _) => {
            let command = context(ContextKind::InvalidSubcommand).unwrap_or_default();
            format!(
                "unexpected argument {command}: there are only flags, and the commands dev, bootstrap, restore and recover"
            )
        }
        (ErrorKind::ArgumentConflict, _) => match context(ContextKind::PriorArg) {
            Some(prior) if prior != argument => format!("{name} cannot be used with {prior}"),
            _ => format!("{name} is given more than once"),
        },
        (kind, _) => format!("{name}: {}", kind.as_str().unwrap_or("it is not understood")),
    }
}

#[cfg(test)]
mod tests;
