//! The commands that are printed for the user to run next.
//!
//! They repeat this process's connection options. Otherwise, an undo would run on the default cluster.

use std::sync::OnceLock;

use clap::ArgMatches;
use clap::parser::ValueSource;
use hearthdb_model::terminal::{shell_command, shell_flag};

/// The IDs and flags of the options that name the cluster. A variable may have been set for one
/// command only, so it is repeated as a flag.
const CLUSTER_OPTIONS: [(&str, &str); 2] = [("context", "--context"), ("endpoints", "--endpoints")];
/// The other options with a value that is no secret.
const ACCESS_OPTIONS: [(&str, &str); 6] = [
    ("ca", "--ca"),
    ("cert", "--cert"),
    ("client_key", "--key"),
    ("token_file", "--token-file"),
    ("user", "--user"),
    ("password_file", "--password-file"),
];

/// The quoted connection options of this process.
static CONNECTION_FLAGS: OnceLock<Vec<String>> = OnceLock::new();

/// Returns the connection options in `matches` as quoted flags, without a token or password.
pub(crate) fn connection_flags(matches: &ArgMatches) -> Vec<String> {
    let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    // `--context` overrides the variables.
    let cluster = CLUSTER_OPTIONS.into_iter().filter(|(id, _)| is_flag(id) || !is_flag("context"));
    let access = ACCESS_OPTIONS.into_iter().filter(|(id, _)| is_flag(id));
    let with_value = cluster.chain(access).filter_map(|(id, flag)| {
        let value = Vec::from_iter(matches.get_raw(id)?.map(|it| it.to_string_lossy())).join(",");
        let name = value.split_once(':').filter(|_| id == "user").map(|(name, _password)| name);
        Some(shell_flag(flag, name.unwrap_or(&value)))
    });
    with_value.chain(is_flag("no_discovery").then(|| "--no-discovery".to_owned())).collect()
}

/// Sets the flags that [`next_command`] adds. Only the first call has an effect.
pub(crate) fn set_connection_flags(flags: Vec<String>) {
    CONNECTION_FLAGS.get_or_init(|| flags);
}

/// Like [`shell_command`], for a command that must run on the same cluster as this one.
pub(crate) fn next_command(command: &str, operands: &[&str], flags: &str) -> String {
    let connection = CONNECTION_FLAGS.get().into_iter().flatten().map(String::as_str);
    let flags = Some(flags).filter(|flags| !flags.is_empty()).into_iter().chain(connection);
    shell_command(command, operands, &Vec::from_iter(flags).join(" "))
}
