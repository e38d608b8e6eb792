//! `hearth cluster`: who belongs to it, and how that changes.
//!
//! Every change shows the members and the quorum before and after it, and asks. What the cluster refuses as risky is
//! made only with `--force` and the name of that very risk.

use super::connection::Connection;
use super::failure::Failure;
use super::output::Output;
use super::status::Status;

pub mod add;
pub mod bootstrap;
mod change;
pub mod demote;
pub mod promote;
pub mod recover;
pub mod remove;
pub mod replace;
mod start;
pub mod transfer;
pub mod update_address;
pub mod upgrade;
pub mod verify;

/// What to do with the cluster.
#[derive(Debug, clap::Subcommand)]
pub enum Cluster {
    /// Show every member of the cluster, its leader and its quorum: the same as `hearth status`
    Status(Status),
    /// Permit an empty node to create a new cluster, once
    Bootstrap(bootstrap::Bootstrap),
    /// Make a place for a new member, and say how to start it
    Add(add::Add),
    /// Give a learner a vote
    Promote(promote::Promote),
    /// Take a voter's vote; it stays as a learner
    Demote(demote::Demote),
    /// Remove a member for good
    Remove(remove::Remove),
    /// Make a place for a new member that takes that of an old one, in one step once it has caught up
    Replace(replace::Replace),
    /// Hand leadership over
    Transfer(transfer::Transfer),
    /// Say where a member is found that cannot say so itself
    UpdateAddress(update_address::UpdateAddress),
    /// Show what the cluster's release brings, and use it with --commit
    Upgrade(upgrade::Upgrade),
    /// Compare what all members hold; fails when one of them has other data
    Verify(verify::Verify),
    /// Make a new cluster from a stopped node when a majority is lost for good
    Recover(recover::Recover),
}

impl Cluster {
    /// Runs the command.
    pub async fn run(self, to: Connection, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Status(command) => command.run(&to.client(output)?, output).await,
            Self::Bootstrap(command) => Err(command.run()),
            Self::Add(command) => command.run(&to.client(output)?, output).await,
            Self::Promote(command) => command.run(&to.client(output)?, output).await,
            Self::Demote(command) => command.run(&to.client(output)?, output).await,
            Self::Remove(command) => command.run(&to.client(output)?, output).await,
            Self::Replace(command) => command.run(&to.client(output)?, output).await,
            Self::Transfer(command) => command.run(&to.client(output)?, output).await,
            Self::UpdateAddress(command) => command.run(&to.client(output)?, output).await,
            Self::Upgrade(command) => command.run(&to.client(output)?, output).await,
            Self::Verify(command) => command.run(&to.client(output)?, output).await,
            // A stopped node's data is enough: there may be nothing left that answers.
            Self::Recover(command) => Err(command.run()),
        }
    }

    /// Whether it changes something, so that a lost answer leaves a question.
    pub(super) fn is_write(&self) -> bool {
        !matches!(self, Self::Status(_) | Self::Verify(_))
    }
}

#[cfg(test)]
mod tests;
