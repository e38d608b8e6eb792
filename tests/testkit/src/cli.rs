//! Runs the `hearth` command line.

use std::process::Command;

use anyhow::Result;
use hearth_client::endpoint::Endpoint;

use crate::{binary, process};

/// Returns the command `hearth ARGUMENTS` with `endpoints` in `HEARTH_ENDPOINTS` and an empty
/// standard input. The user's `HEARTH_*` variables and saved contexts do not apply. Member discovery
/// is off, so that the test decides which nodes the command uses.
///
/// # Errors
/// `hearth` has not been built.
pub fn command(endpoints: &[Endpoint], arguments: &[&str]) -> Result<Command> {
    let mut command = process::command(&binary::hearth()?, &[]);
    command
        .args(arguments)
        .env("HEARTH_NO_DISCOVERY", "true")
        .env("XDG_CONFIG_HOME", "/no/such/directory");
    if !endpoints.is_empty() {
        let endpoints: Vec<String> = endpoints.iter().map(Endpoint::to_string).collect();
        command.env("HEARTH_ENDPOINTS", endpoints.join(","));
    }
    Ok(command)
}
