//! Configuration. Flags override environment variables, which override the file, which overrides
//! the defaults.
//!
//! Each field of `Settings` fully defines one key. For example, the flag
//! `--raft-heartbeat-interval` is also the variable `HEARTH_RAFT_HEARTBEAT_INTERVAL`, and in the
//! file either `heartbeat_interval` under `[raft]` or `raft_heartbeat_interval` at the top level.
//! Variables and file entries are converted to flags and passed to the same parser, so each key has
//! one name, one validation and one help text. Errors name the source of the value: the flag, the
//! variable or the line in the file. Unknown keys are errors, and unknown variables are warnings.
//!
//! [`load`] builds the [`NodeOptions`] in the same way for startup and for `--check-config`.

mod checks;
pub(crate) mod descriptors;
mod etcd_flags;
mod file;
mod help;
mod memory;
pub(crate) mod metrics;
pub mod options;
mod otel;
mod print;
pub(crate) mod program;
mod removed;
mod settings;
mod sources;
pub(crate) mod values;
mod variables;

use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, FromArgMatches, Parser, Subcommand};

use crate::config::file::Entry;
use crate::config::options::NodeOptions;
use crate::config::program::Program;
use crate::config::settings::{DEFAULT_APP_LISTEN, Settings};
use crate::config::sources::{Source, Sources, documented_name};
use crate::dev::options::DevOptions;
use crate::recovery::{BootstrapOptions, RecoverOptions, RestoreOptions};
use crate::settings::Check;

/// Run one node of a Hearth cluster: this program's endpoints and a replicated key-value store.
///
/// Without arguments, runs a single-node cluster with its data in ./hearth-data and HTTP on
/// 127.0.0.1:8080.
#[derive(Debug, Parser)]
#[command(
    max_term_width = 100,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    args = removed::flags()
)]
#[group(skip)]
struct Cli {
    /// Subcommand to run instead of a node
    #[command(subcommand)]
    action: Option<Action>,

    /// TOML configuration file. Use --print-config to see the format
    #[arg(long, value_name = "FILE", env = CONFIG_VARIABLE)]
    config: Option<PathBuf>,

    /// Validate the configuration as at startup, report any problems, and exit
    #[arg(long)]
    check_config: bool,

    /// With --check-config, also check that the node accepts these PEM client certificates
    #[arg(long, value_name = "FILE", num_args = 1.., requires = "check_config")]
    check_client_cert: Vec<PathBuf>,

    /// Print the effective configuration as TOML and exit
    #[arg(long)]
    print_config: bool,

    /// The node's settings
    #[command(flatten)]
    settings: Settings,
}

/// The action requested on the command line.
#[derive(Debug, Subcommand)]
pub enum Action {
    /// Run a node.
    #[command(skip)]
    Node(Box<NodeOptions>),
    /// Validate a node's configuration, and the client certificates in these files.
    #[command(skip)]
    CheckConfig(Box<NodeOptions>, Vec<PathBuf>),
    /// Print the help, the version or the configuration.
    #[command(skip)]
    Print(String),
    /// Run a multi-node development cluster on this machine
    Dev(DevOptions),
    /// Allow a node with an empty data directory to bootstrap a new cluster. Required if the node
    /// is configured with bootstrap = "manual"
    Bootstrap(BootstrapOptions),
    /// Restore a backup into an empty data directory as a node of a new cluster
    Restore(RestoreOptions),
    /// Turn a stopped node whose cluster has lost quorum into the only member of a new cluster
    Recover(RecoverOptions),
    /// Print a shell completion script
    Completions {
        /// Shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Write man pages to a directory
    Man {
        /// Output directory. Created if it does not exist
        directory: PathBuf,
    },
}

/// An invalid flag, variable, key or value. The message is a single line for the user.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

/// The environment variable for `--config`.
const CONFIG_VARIABLE: &str = "HEARTH_CONFIG";

/// Reads the command line, the environment and the file.
///
/// # Errors
/// Returns a [`ConfigError`] that names the source of the invalid value.
pub fn load(
    program: &Program,
    args: impl IntoIterator<Item = OsString>,
) -> Result<Action, ConfigError> {
    let mut action =
        parse_action(program, args.into_iter().collect(), |name| std::env::var_os(name))?;
    if let Action::Node(options) | Action::CheckConfig(options, _) = &mut action {
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        options.warnings.extend(variables::unknown_warnings(program, names));
    }
    Ok(action)
}

/// Writes one man page for the program and one for each subcommand, creating `directory` if needed.
///
/// # Errors
/// Fails if the directory or a page cannot be written.
pub fn write_man_pages(program: &Program, directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(program.command(), directory)
}

/// Returns the completion script for `shell`.
pub fn completion_script(program: &Program, shell: clap_complete::Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program.command(), program.name, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

pub(crate) fn parse_action(
    program: &Program,
    args: Vec<OsString>,
    variable: impl Fn(&OsStr) -> Option<OsString>,
) -> Result<Action, ConfigError> {
    program.check_keys()?;
    // Variables are read manually below, so that errors can name them.
    let without_variables =
        |command: clap::Command| command.mut_args(|arg| arg.env(None::<&'static str>));
    let command = without_variables(program.command()).mut_subcommands(without_variables);
    let mut sources = Sources::new(program.tables);
    let parsed = command.clone().try_get_matches_from(&args).or_else(|error| match error.kind() {
        // A required setting may be in a variable or the file.
        ErrorKind::MissingRequiredArgument => {
            command.clone().ignore_errors(true).try_get_matches_from(&args)
        }
        _ => Err(error),
    });
    let matches = match parsed {
        Ok(matches) => matches,
        Err(error) if error.kind() == ErrorKind::DisplayHelp && help::requests_summary(&args) => {
            let app_listen = program.has_listener().then_some(DEFAULT_APP_LISTEN);
            return Ok(Action::Print(help::summary(program.name, app_listen)));
        }
        Err(error)
            if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) =>
        {
            // Use the original command, so that the help lists the variables.
            let full = program.command().try_get_matches_from(&args).err().unwrap_or(error);
            return Ok(Action::Print(full.render().to_string()));
        }
        Err(error) => return Err(clap_error(&error, &sources)),
    };

    let env_value = |name: &OsStr| variable(name).filter(|value| !value.is_empty());
    let mut warnings = Vec::new();
    // `command_arg_count` is the number of leading arguments that name the command.
    let (flags, command_arg_count) = match matches.subcommand() {
        Some((name, matches)) => {
            let keys = program.command().find_subcommand(name).cloned().unwrap_or_default();
            (collect_flags(&keys, matches, env_value, &[], &mut sources)?, 2)
        }
        None => {
            let cli =
                Cli::from_arg_matches(&matches).map_err(|error| clap_error(&error, &sources))?;
            let entries = match (&cli.config, env_value(CONFIG_VARIABLE.as_ref())) {
                (Some(path), _) => read_config_file(program, path, &path.display().to_string())?,
                (None, Some(path)) => read_config_file(
                    program,
                    path.as_ref(),
                    &format!("{CONFIG_VARIABLE}: {}", path.display()),
                )?,
                (None, None) => Vec::new(),
            };
            warnings = removed::warnings(&matches, &entries, program.tables);
            (collect_flags(&program.keys(), &matches, env_value, &entries, &mut sources)?, 1)
        }
    };
    let (before, rest) = args.split_at(args.len().min(command_arg_count));
    let all_args = [before, &flags[..], rest].concat();
    let matches =
        command.try_get_matches_from(all_args).map_err(|error| clap_error(&error, &sources))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| clap_error(&error, &sources))?;
    if let Some(subcommand) = cli.action {
        return Ok(subcommand);
    }
    if let Some(text) = env_value("RUST_LOG".as_ref()).filter(|_| !sources.contains("log_level")) {
        match options::level_from_rust_log(&text.to_string_lossy()) {
            Ok(level) => cli.settings.log_level = level,
            // Not an error, because the variable may be meant for another subscriber.
            Err(reason) => warnings.push(format!("RUST_LOG is ignored: {reason}")),
        }
    }
    if cfg!(feature = "otlp") {
        let text = |name: &str| env_value(name.as_ref())?.into_string().ok();
        warnings.extend(otel::apply(&mut cli.settings, |key| sources.contains(key), text).err());
    }
    let (mut options, text) = node_options(program, cli.settings, &matches, &sources)?;
    options.warnings.extend(warnings);
    Ok(if cli.print_config {
        Action::Print(text)
    } else if cli.check_config {
        Action::CheckConfig(Box::new(options), cli.check_client_cert)
    } else {
        Action::Node(Box::new(options))
    })
}

/// Fits the defaults to this machine, and validates the settings of the node and the application.
/// Also returns them all as TOML.
fn node_options(
    program: &Program,
    mut settings: Settings,
    matches: &ArgMatches,
    sources: &Sources,
) -> Result<(NodeOptions, String), ConfigError> {
    let describe = |key: &str, reason: &str| format!("{}: {reason}", sources.name_of(key));
    if !sources.contains("name") {
        settings.name = settings.default_name();
    }
    if program.has_listener() {
        settings.app_listen.get_or_insert_with(|| DEFAULT_APP_LISTEN.to_owned());
    } else if let Some(key) = ["app_listen", "app_tls_cert"].iter().find(|it| sources.contains(it))
    {
        let reason =
            format!("{} serves everything on http_listen. Remove this setting", program.name);
        return Err(ConfigError(describe(key, &reason)));
    }
    // Startup and --check-config report a limit that is too low for any node.
    let descriptors =
        descriptors::available(settings.http_admin_listen.as_deref()).unwrap_or(usize::MAX);
    let mut check = Check {
        is_explicit: &|key| sources.contains(key),
        descriptors_left: descriptors / 2,
        error: None,
        warnings: Vec::new(),
        lowered: Vec::new(),
    };
    let application_settings =
        (program.parse)(matches, &mut check).map_err(|error| clap_error(&error, sources))?;
    if let Some((key, reason)) = check.error {
        return Err(ConfigError(describe(key, &reason)));
    }
    let application_descriptors = descriptors / 2 - check.descriptors_left;
    // An explicit value is kept, so that the node can warn about it at startup.
    let shares = if program.has_listener() { descriptors::SHARES } else { 1 };
    for (key, limit) in [
        ("http_connections_max", &mut settings.http_connections_max),
        ("app_connections_max", &mut settings.app_connections_max),
    ] {
        if !sources.contains(key) {
            *limit = ((descriptors - application_descriptors) / shares).min(*limit);
        }
    }
    let memory_warning = hearth_sys::memory_limit_bytes()
        .and_then(|limit| memory::fit_defaults(&mut settings, |key| sources.contains(key), limit));
    check.warnings.extend(memory_warning.map(|reason| ("storage.memory_bytes_max", reason)));
    let mut options = NodeOptions::new(&settings, |key| sources.name_of(key))
        .map_err(|invalid| ConfigError(describe(invalid.key, &invalid.reason)))?;
    options.store.application = Some(hearth_raft::Application {
        name: program.name.to_owned(),
        version: program.version.to_owned(),
        accepted: settings.accept_application.clone(),
    });
    options.warnings.extend(check.warnings.iter().map(|(key, reason)| describe(key, reason)));

    let value = |arg: &Arg| match check.lowered.iter().find(|(key, _)| arg.get_id() == key) {
        Some((_, count)) => values::ToToml::toml_value(count),
        None => {
            settings.toml_value(arg.get_id().as_str()).or_else(|| print::raw_value(matches, arg))
        }
    };
    let redacted_toml = print::to_toml(program, |arg| {
        let is_secret = program.secrets.contains(&arg.get_id().as_str());
        value(arg).map(|value| if is_secret { print::redact(value) } else { value })
    });
    let options =
        NodeOptions { redacted_toml, application_settings, application_descriptors, ..options };
    Ok((options, print::to_toml(program, value)))
}

/// Generates flags for the `keys` that are set in the environment or in the file's `entries` but
/// not on the command line. Records the source of each key.
fn collect_flags(
    keys: &clap::Command,
    matches: &ArgMatches,
    variable: impl Fn(&OsStr) -> Option<OsString>,
    entries: &[(String, Entry)],
    sources: &mut Sources,
) -> Result<Vec<OsString>, ConfigError> {
    let mut flags = Vec::new();
    for key in keys.get_arguments() {
        let id = key.get_id().as_str();
        if matches.value_source(id) == Some(ValueSource::CommandLine) {
            sources.insert(id, Source::Flag);
            continue;
        }
        let from_env = key.get_env().and_then(|name| Some((name, variable(name)?)));
        let values = if let Some((name, value)) = from_env {
            let name = name.to_string_lossy().into_owned();
            let values = parse_env_value(key, value)
                .map_err(|reason| ConfigError(format!("{name}: {reason}")))?;
            sources.insert(id, Source::EnvVariable(name));
            values
        } else if let Some((file, entry)) = entries.iter().find(|(_, entry)| entry.key == id) {
            sources.insert(id, Source::FileLine(file.clone(), entry.line));
            entry.values.iter().map(OsString::from).collect()
        } else {
            continue;
        };
        let converted = as_flags(key, values);
        flags.extend(
            converted
                .map_err(|reason| ConfigError(format!("{}: {reason}", sources.name_of(id))))?,
        );
    }
    Ok(flags)
}

/// Returns the entries of the file, each paired with the file's name. `label` identifies the file
/// in read errors.
fn read_config_file(
    program: &Program,
    path: &Path,
    label: &str,
) -> Result<Vec<(String, Entry)>, ConfigError> {
    let file = path.display();
    let (keys, documented_name) = (program.keys(), |id: &str| documented_name(id, program.tables));
    let mut entries: Vec<(String, Entry)> = Vec::new();
    for entry in file::read(path).map_err(|reason| ConfigError(format!("{label}: {reason}")))? {
        let Entry { key, line, .. } = &entry;
        if !keys.get_arguments().any(|arg| arg.get_id() == key.as_str()) && !removed::contains(key)
        {
            let unknown = documented_name(key);
            let suggestion = file::closest_key(key, &keys)
                .map(|id| format!("; did you mean {}?", documented_name(id)))
                .unwrap_or_default();
            return Err(ConfigError(format!(
                "{file}: line {line}: unknown key {unknown}{suggestion}"
            )));
        }
        if let Some((_, first)) = entries.iter().find(|(_, other)| other.key == *key) {
            return Err(ConfigError(format!(
                "{file}: line {line}: duplicate key {}, first defined on line {}",
                documented_name(key),
                first.line
            )));
        }
        entries.push((file.to_string(), entry));
    }
    Ok(entries)
}

/// Parses an environment variable into one value, or several for a list. Switches accept the usual
/// spellings of true and false.
fn parse_env_value(key: &Arg, value: OsString) -> Result<Vec<OsString>, String> {
    let Some(text) = value.to_str() else {
        return Ok(vec![value]);
    };
    match key.get_action() {
        ArgAction::SetTrue => Ok(vec![values::parse_bool(text)?.to_string().into()]),
        ArgAction::Append if text.trim_start().starts_with('[') => {
            Ok(file::parse_list(text)?.into_iter().map(OsString::from).collect())
        }
        // Do not trim program arguments, where whitespace may be significant.
        ArgAction::Append if key.is_allow_hyphen_values_set() => {
            Ok(text.split(',').map(OsString::from).collect())
        }
        ArgAction::Append => Ok(text.split(',').map(|item| item.trim().into()).collect()),
        _ => Ok(vec![value]),
    }
}

/// Returns the flags that set `key` to `values`.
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

/// Formats a parser error as one line.
fn clap_error(error: &clap::Error, sources: &Sources) -> ConfigError {
    let context = |kind| error.get(kind).map(ToString::to_string).filter(|text| !text.is_empty());
    let argument = context(ContextKind::InvalidArg).unwrap_or_default();
    let name = sources.name_of_flag(argument.split(' ').next().unwrap_or_default());
    let message = match (error.kind(), context(ContextKind::InvalidValue)) {
        (ErrorKind::ValueValidation, Some(value)) => {
            let cause = error.source().map(ToString::to_string).unwrap_or_default();
            format!("invalid value {value:?} for {name}: {cause}")
        }
        (ErrorKind::InvalidValue, None) => format!("{name} requires a value"),
        (ErrorKind::InvalidValue, Some(value)) => {
            let valid = context(ContextKind::ValidValue).unwrap_or_default();
            format!("invalid value {value:?} for {name}: expected one of {valid}")
        }
        (ErrorKind::MissingRequiredArgument, _) => format!("{argument} is required"),
        (ErrorKind::TooManyValues, Some(value)) => format!("{name} takes no value, got {value:?}"),
        (ErrorKind::UnknownArgument, _) => {
            match (etcd_flags::advice(&argument), context(ContextKind::SuggestedArg)) {
                (Some(advice), _) => format!("unexpected argument {argument}: {advice}"),
                (None, Some(similar)) => {
                    format!("unexpected argument {argument}; did you mean {similar}?")
                }
                (None, None) => format!("unexpected argument {argument}"),
            }
        }
        (ErrorKind::InvalidSubcommand, _) => {
            let command = context(ContextKind::InvalidSubcommand).unwrap_or_default();
            format!(
                "unexpected argument {command}: expected a flag or one of the subcommands dev, \
                 bootstrap, restore and recover"
            )
        }
        (ErrorKind::ArgumentConflict, _) => match context(ContextKind::PriorArg) {
            Some(prior) if prior != argument => format!("{name} cannot be used with {prior}"),
            _ => format!("{name} is given more than once"),
        },
        (kind, _) => format!("{name}: {}", kind.as_str().unwrap_or("invalid argument")),
    };
    ConfigError(message)
}

#[cfg(test)]
mod tests;
