//! `hearth cluster`: inspects and changes cluster membership.
//!
//! Every change prints the members and the quorum before and after, and asks for confirmation. A
//! change that the cluster rejects as risky is applied only with `--force` and the name of that
//! specific risk.

use super::status::Status;
use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod add;
pub mod bootstrap;
mod change;
pub mod demote;
mod program;
pub mod promote;
pub mod recover;
pub mod remove;
pub mod replace;
mod start;
pub mod transfer;
pub mod update_address;
pub mod upgrade;
pub mod verify;

/// Subcommands of `hearth cluster`.
#[derive(Debug, clap::Subcommand)]
pub enum Cluster {
    /// Show the members, leader and quorum (same as `hearth status`)
    Status(Status),
    /// Allow a node with an empty data directory to bootstrap a new cluster, once
    Bootstrap(bootstrap::Bootstrap),
    /// Reserve a member ID for a new node and print its start command
    Add(add::Add),
    /// Promote a learner to a voter
    Promote(promote::Promote),
    /// Demote a voter to a learner
    Demote(demote::Demote),
    /// Permanently remove a member
    Remove(remove::Remove),
    /// Atomically replace a member once its replacement has caught up
    Replace(replace::Replace),
    /// Transfer leadership to another voter
    Transfer(transfer::Transfer),
    /// Manually update a member's address
    UpdateAddress(update_address::UpdateAddress),
    /// Show whether the cluster's feature level can be raised, and raise it with --commit
    Upgrade(upgrade::Upgrade),
    /// Verify that all members hold the same data
    Verify(verify::Verify),
    /// Create a new cluster from a stopped node after the permanent loss of a majority
    Recover(recover::Recover),
}

impl Cluster {
    /// Runs the command.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        match self {
            Self::Status(command) => command.run(&connection.client(output)?, output).await,
            Self::Bootstrap(command) => Err(command.run()),
            Self::Add(command) => command.run(&connection.client(output)?, output).await,
            Self::Promote(command) => command.run(&connection.client(output)?, output).await,
            Self::Demote(command) => command.run(&connection.client(output)?, output).await,
            Self::Remove(command) => command.run(&connection.client(output)?, output).await,
            Self::Replace(command) => command.run(&connection.client(output)?, output).await,
            Self::Transfer(command) => command.run(&connection.client(output)?, output).await,
            Self::UpdateAddress(command) => command.run(&connection.client(output)?, output).await,
            Self::Upgrade(command) => command.run(&connection.client(output)?, output).await,
            Self::Verify(command) => command.run(&connection.client(output)?, output).await,
            // Recovery needs only a stopped node's data. There may be no running node to connect
            // to.
            Self::Recover(command) => Err(command.run()),
        }
    }

    /// Returns whether the command may modify the cluster, in which case a lost response leaves the
    /// outcome unknown.
    pub(super) fn is_write(&self) -> bool {
        !matches!(self, Self::Status(_) | Self::Verify(_))
    }
}

#[cfg(test)]
mod tests;
