//! `hearth migrate`: copies the data of another store into the cluster.
//!
//! A migration from etcd has these steps:
//!
//! 1. Ask the target for its limits, which only Hearth can answer, and check the whole source.
//! 2. Install the users and roles, and again before any later import if they have changed. Create
//!    the source's leases in the target, and keep them alive there until the end.
//! 3. Import the differences between the target and one revision of the source.
//! 4. With `--follow`, import the source's later changes until the cut-over.
//! 5. Compare the target with the last imported revision of the source.
//! 6. Import the deletions since then, as when a lease has expired. Fail if a key was written.
//! 7. Raise the target's revision above the source's, with an import that fences all earlier ones.
//!
//! The source is only read. Every write to the target sets absolute state, so it can be retried.
//!
//! Known limitation: the source must retain the copied revision for the duration of step 3, and
//! without `--follow` also of step 5.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

mod accounts;
mod connection;
mod copy;
pub mod etcd;
mod follow;
mod leases;
mod progress;
mod scan;

/// Subcommands of `hearth migrate`.
#[derive(Debug, clap::Subcommand)]
pub enum Migrate {
    /// Copy the keys, leases and users of a running etcd cluster into this cluster
    Etcd(Box<etcd::Etcd>),
}

impl Migrate {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Etcd(command) => command.run(client, output).await,
        }
    }
}
