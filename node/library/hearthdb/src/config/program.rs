//! The part of the command line that depends on the application: its name and its settings.

use std::any::Any;

use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser};
use clap::{Arg, ArgAction, ArgMatches, Command};
use hearthdb_api::text::path::expand_path;

use crate::config::error::ConfigError;
use crate::config::help;
use crate::config::settings::{SECTIONS, Settings, split_section, variable_name};
use crate::config::sources::Sources;
use crate::settings::{self, Check};

/// The application's settings, whose type only its `setup` knows.
pub(crate) type ApplicationSettings = Box<dyn Any + Send>;

#[derive(Clone, Copy)]
pub(crate) struct Program {
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    /// Whether the application has a router, or a setup that may add one.
    pub(crate) has_router: bool,
    pub(crate) is_single_address: bool,
    /// The default of `security.generate_token`.
    pub(crate) generates_token: bool,
    pub(crate) secrets: &'static [&'static str],
    pub(crate) tables: &'static [&'static str],
    augment: fn(Command) -> Command,
    pub(super) parse: fn(&ArgMatches, &mut Check<'_>) -> clap::error::Result<ApplicationSettings>,
}

impl Program {
    pub(crate) fn new(name: &'static str, version: &'static str) -> Self {
        Self {
            name,
            version,
            has_router: false,
            is_single_address: false,
            generates_token: true,
            secrets: &[],
            tables: &[],
            augment: |command| command,
            parse: |_, _| Ok(Box::new(())),
        }
    }

    /// Returns whether the application listens on `app.listen`.
    pub(crate) fn has_listener(&self) -> bool {
        self.has_router && !self.is_single_address
    }

    pub(crate) fn with_settings<S: settings::Settings>(self) -> Self {
        Self {
            secrets: S::SECRETS,
            tables: S::TABLES,
            augment: S::augment_args,
            parse: |matches, check| {
                let mut settings = S::from_arg_matches(matches)?;
                settings.check(check);
                Ok(Box::new(settings))
            },
            ..self
        }
    }

    /// Returns the application's settings, each with an environment variable.
    pub(super) fn application_keys(&self) -> Vec<Arg> {
        let complete = |arg: &Arg| {
            let id = arg.get_id().as_str();
            let heading = split_section(id).map_or("Application", |_| help::heading(id));
            let arg = arg.clone().help_heading(heading);
            let arg = if self.secrets.contains(&id) { arg.hide_env_values(true) } else { arg };
            if arg.get_env().is_some() { arg } else { arg.env(variable_name(id)) }
        };
        (self.augment)(Command::new("keys")).get_arguments().map(complete).collect()
    }

    /// Rejects settings of the application that the parser cannot tell from those in `own`.
    pub(crate) fn check_keys(&self, own: &Command) -> Result<(), ConfigError> {
        let keys = self.application_keys();
        if let Some(id) = self.secrets.iter().find(|id| keys.iter().all(|it| it.get_id() != *id)) {
            return Err(ConfigError(format!(
                "Settings::SECRETS has {id:?}, which is not the name of a field. Correct it"
            )));
        }
        for arg in keys {
            let is_same = |it: &Arg| it.get_id() == arg.get_id() || it.get_long() == arg.get_long();
            let reason = match arg.get_long() {
                None => "is not a long flag. Add #[arg(long)]",
                Some("help" | "version") => "has the name of a built-in flag. Rename it",
                Some(_) if own.get_arguments().any(is_same) => {
                    "has the name of one of Hearth's. Rename it"
                }
                Some(_) if matches!(arg.get_short(), Some('h' | 'V')) => {
                    "has the short name of a built-in flag. Change it"
                }
                Some(_) if matches!(arg.get_action(), ArgAction::Count | ArgAction::SetFalse) => {
                    "has an action that a file cannot express. Make it a bool or a number"
                }
                Some(_) => continue,
            };
            return Err(ConfigError(format!(
                "the application's setting {} {reason}",
                arg.get_id()
            )));
        }
        Ok(())
    }

    /// Adds the application's settings, with their groups, to `command`.
    pub(crate) fn extend(&self, command: Command) -> Command {
        let application = (self.augment)(Command::new("keys"));
        expand_paths(command.args(self.application_keys()).groups(application.get_groups()))
    }

    /// Returns the record of where the settings come from, which is still empty.
    pub(crate) fn new_sources(&self) -> Sources {
        let keys = self.application_keys();
        let secrets = keys.iter().filter(|key| self.secrets.contains(&key.get_id().as_str()));
        let flags = secrets.filter_map(Arg::get_long).map(|name| format!("--{name}"));
        Sources::new(self.tables, flags.collect())
    }

    /// Returns all settings.
    pub(crate) fn keys(&self) -> Command {
        self.extend(Settings::keys())
    }

    /// Returns the sections of the file with their keys. The first is the top level.
    pub(crate) fn sections(&self) -> Vec<(&'static str, Vec<(String, Arg)>)> {
        let mut sections = Vec::from_iter([""].into_iter().chain(SECTIONS).map(|it| (it, vec![])));
        for arg in self.keys().get_arguments() {
            let id = arg.get_id().as_str();
            let (index, key) = split_section(id).map_or((0, id), |(index, key)| (index + 1, key));
            sections[index].1.push((key.to_owned(), arg.clone()));
        }
        sections
    }
}

/// Lets [`expand_path`] parse every path that has no parser of its own.
fn expand_paths(command: Command) -> Command {
    // Parsers have no other identity.
    let default = format!("{:?}", ValueParser::path_buf());
    command.mut_subcommands(expand_paths).mut_args(|arg| {
        if format!("{:?}", arg.get_value_parser()) != default {
            return arg;
        }
        arg.value_parser(PathBufValueParser::new().try_map(expand_path))
    })
}
