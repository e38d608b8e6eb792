//! `hearth context`: named connection profiles (endpoints and credentials).

use std::path::PathBuf;

use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod add;
pub mod list;
pub mod remove;
pub mod select;

/// Subcommands of `hearth context`.
#[derive(Debug, clap::Subcommand)]
pub enum Context {
    /// Save the connection options as a named context
    Add(add::Add),
    /// Set the current context
    Use(select::Use),
    /// List all contexts
    List(list::List),
    /// Remove a context, without deleting the files it refers to
    Remove(remove::Remove),
}

impl Context {
    /// Runs the command. Does not contact any cluster.
    pub fn run(self, connection: ConnectionArgs, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Add(command) => command.run(connection, output),
            Self::Use(command) => {
                connection.variables.warn_if_context_is_overridden(output);
                command.run(&contexts_path(&connection)?, output)
            }
            Self::List(command) => command.run(&contexts_path(&connection)?, output),
            Self::Remove(command) => command.run(&contexts_path(&connection)?, output),
        }
    }
}

/// Returns the path of the contexts file.
fn contexts_path(connection: &ConnectionArgs) -> Result<PathBuf, Failure> {
    let missing = || "cannot locate the contexts file: set HOME or XDG_CONFIG_HOME".to_owned();
    connection.contexts.clone().ok_or_else(|| Failure::Failed(missing()))
}

#[cfg(test)]
mod tests;
