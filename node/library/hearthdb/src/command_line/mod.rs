//! The command line of `App::main`: its subcommands, and the settings of a node.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use hearthdb_api::text::path::{expand_path, trim_variable};

use crate::config::error::{ConfigError, clap_error};
use crate::config::layers::{collect_flags, read_config_file};
use crate::config::options::{self, NodeOptions};
use crate::config::program::Program;
use crate::config::settings::{DEFAULT_APP_LISTEN, Settings};
use crate::config::sources::Source;
use crate::config::{help, otel, resolve, values, variables};
use crate::dev::options::DevOptions;
use crate::node::recovery::bootstrap::BootstrapOptions;
use crate::node::recovery::recover::RecoverOptions;
use crate::node::recovery::restore::RestoreOptions;

/// Run one node of a Hearth cluster: this program's endpoints and a replicated key-value store.
///
/// Without arguments, runs a single-node cluster with its data in ./hearth-data and HTTP on
/// 127.0.0.1:8080.
#[derive(Debug, Parser)]
#[command(
    max_term_width = 100,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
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
    /// is configured with bootstrap = "manual", or if backups exist
    Bootstrap(BootstrapOptions),
    /// Restore a backup into an empty data directory as a node of a new cluster
    Restore(RestoreOptions),
    /// Turn a stopped node whose cluster has lost quorum into the only member of a new cluster
    Recover(RecoverOptions),
    /// Print a shell completion script
    #[cfg(feature = "completions")]
    Completions {
        /// Shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Write man pages to a directory
    #[cfg(feature = "completions")]
    Man {
        /// Output directory. Created if it does not exist
        directory: PathBuf,
    },
}

/// The environment variable for `--config`.
const CONFIG_VARIABLE: &str = "HEARTH_CONFIG";

/// Reads the command line, the environment and the file.
///
/// # Errors
/// Returns a [`ConfigError`] that names the source of the invalid value.
pub(crate) fn load(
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
#[cfg(feature = "completions")]
pub(crate) fn write_man_pages(
    program: &Program,
    directory: &std::path::Path,
) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(parser(program), directory)
}

/// Returns the completion script for `shell`.
#[cfg(feature = "completions")]
pub(crate) fn completion_script(program: &Program, shell: clap_complete::Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut parser(program), program.name, &mut script);
    String::from_utf8_lossy_owned(script)
}

fn parser(program: &Program) -> clap::Command {
    program.extend(Cli::command().name(program.name).version(program.version))
}

fn parse_action(
    program: &Program,
    args: Vec<OsString>,
    variable: impl Fn(&OsStr) -> Option<OsString>,
) -> Result<Action, ConfigError> {
    program.check_keys(&Cli::command())?;
    // Variables are read manually below, so that errors can name them.
    let without_variables =
        |command: clap::Command| command.mut_args(|arg| arg.env(None::<&'static str>));
    let command = without_variables(parser(program)).mut_subcommands(without_variables);
    let mut sources = program.new_sources();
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
            let full = parser(program).try_get_matches_from(&args).err().unwrap_or(error);
            return Ok(Action::Print(full.render().to_string()));
        }
        Err(error) => return Err(clap_error(&error, &sources)),
    };

    let given = matches.subcommand().map_or(&matches, |(_, matches)| matches);
    for id in given.ids().map(clap::Id::as_str) {
        if given.value_source(id) == Some(ValueSource::CommandLine) {
            sources.insert(id, Source::Flag);
        }
    }
    let env_value =
        |name: &OsStr| variable(name).map(trim_variable).filter(|value| !value.is_empty());
    let mut warnings = Vec::new();
    // `command_arg_count` is the number of leading arguments that name the command.
    let (flags, command_arg_count) = match matches.subcommand() {
        Some((name, _)) => {
            let keys = parser(program).find_subcommand(name).cloned().unwrap_or_default();
            (collect_flags(&keys, env_value, &[], &mut sources)?, 2)
        }
        None => {
            let cli =
                Cli::from_arg_matches(&matches).map_err(|error| clap_error(&error, &sources))?;
            let is_store_only = cli.settings.store_only
                || env_value("HEARTH_STORE_ONLY".as_ref())
                    .is_some_and(|text| values::parse_bool(&text.to_string_lossy()) == Ok(true));
            let mut read = |path: &Path, label: String| {
                read_config_file(program, path, &label, is_store_only, &mut warnings)
            };
            let entries = match (&cli.config, env_value(CONFIG_VARIABLE.as_ref())) {
                (Some(path), _) => read(path, path.display().to_string())?,
                (None, Some(path)) => {
                    let label = format!("{CONFIG_VARIABLE}: {}", path.display());
                    let path = expand_path(path.into())
                        .map_err(|reason| ConfigError(format!("{label}: {reason}")))?;
                    read(&path, label)?
                }
                (None, None) => Vec::new(),
            };
            (collect_flags(&program.keys(), env_value, &entries, &mut sources)?, 1)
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
    let (mut options, text) = resolve::node_options(program, cli.settings, &matches, &sources)?;
    options.warnings.extend(warnings);
    Ok(if cli.print_config {
        Action::Print(text)
    } else if cli.check_config {
        Action::CheckConfig(Box::new(options), cli.check_client_cert)
    } else {
        Action::Node(Box::new(options))
    })
}

#[cfg(test)]
mod tests;
