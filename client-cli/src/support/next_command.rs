//! The commands that are printed for the user to run next.
//!
//! They repeat this process's connection options. Otherwise, an undo would run on the default cluster,
//! or on the context that is current by then.

use std::sync::OnceLock;

use clap::ArgMatches;
use clap::parser::ValueSource;
use hearthdb_model::terminal::{shell_command, shell_flag, shell_quote};

use super::connection::variables::Variables;

/// The IDs and flags of the options that give access, and whose value is no secret.
const ACCESS_OPTIONS: [(&str, &str); 6] = [
    ("ca", "--ca"),
    ("cert", "--cert"),
    ("client_key", "--key"),
    ("token_file", "--token-file"),
    ("user", "--user"),
    ("password_file", "--password-file"),
];

static CONNECTION: OnceLock<PrintedConnection> = OnceLock::new();

/// The quoted words that select a cluster in a printed command.
#[derive(Debug, Clone, Default)]
pub(crate) struct PrintedConnection {
    /// An assignment with a trailing space, or nothing.
    variable: String,
    flags: Vec<String>,
}

impl PrintedConnection {
    /// Takes the connection flags in `matches`, without a token or password.
    pub(crate) fn new(matches: &ArgMatches) -> Self {
        let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let context = is_flag("context").then_some(("context", "--context"));
        // A variable may have been set for one command only. `--context` overrides it.
        let endpoints =
            (is_flag("endpoints") || context.is_none()).then_some(("endpoints", "--endpoints"));
        let access = ACCESS_OPTIONS.into_iter().filter(|(id, _)| is_flag(id));
        let with_value =
            context.into_iter().chain(endpoints).chain(access).filter_map(|(id, flag)| {
                let value =
                    Vec::from_iter(matches.get_raw(id)?.map(|it| it.to_string_lossy())).join(",");
                let name =
                    value.split_once(':').filter(|_| id == "user").map(|(name, _password)| name);
                Some(shell_flag(flag, name.unwrap_or(&value)))
            });
        let no_discovery = is_flag("no_discovery").then(|| "--no-discovery".to_owned());
        Self { variable: String::new(), flags: with_value.chain(no_discovery).collect() }
    }

    /// Names a context that no flag has selected. `--context` would override the credentials in
    /// `variables`, so with those it is named in a variable too.
    pub(crate) fn add_context(&mut self, name: &str, variables: &Variables) {
        if variables.has_access_option() {
            self.variable = format!("HEARTH_CONTEXT={} ", shell_quote(name));
        } else {
            self.flags.insert(0, shell_flag("--context", name));
        }
    }

    /// Makes [`next_command`] use this connection. Only the first call has an effect.
    pub(crate) fn install(self) {
        CONNECTION.get_or_init(|| self);
    }
}

/// Like [`shell_command`], for a command that must run on the same cluster as this one.
pub(crate) fn next_command(command: &str, operands: &[&str], flags: &str) -> String {
    let connection = CONNECTION.get().cloned().unwrap_or_default();
    let own_flags = Some(flags).filter(|flags| !flags.is_empty()).into_iter();
    let flags = Vec::from_iter(own_flags.chain(connection.flags.iter().map(String::as_str)));
    format!("{}{}", connection.variable, shell_command(command, operands, &flags.join(" ")))
}
