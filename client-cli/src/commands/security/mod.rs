//! `hearth security`: generates certificates, secrets and the initial token locally, without
//! contacting a cluster.
//!
//! There are two CAs. The HTTP CA signs the nodes' server certificates and client certificates. The
//! peer CA signs only node certificates, because a peer certificate lets its holder join the
//! cluster, which no client should be able to do. The CA keys stay where they were generated, and
//! each node gets only the files that it needs.

use crate::support::failure::Failure;
use crate::support::output::Output;

mod authority;
mod bindings;
mod certificate;
pub mod client;
pub mod init;
pub mod issue;
mod node;
pub mod revoke;
mod secret;
pub mod show;

/// Default value of `--dir`.
const DIR: &str = "hearth-security";

/// Subcommands of `hearth security`.
#[derive(Debug, clap::Subcommand)]
pub enum Security {
    /// Generate CAs, certificates, a peer secret, a token and node configurations for a new cluster
    Init(init::Init),
    /// Generate the files for an additional node, or renew a node's certificates
    Issue(issue::Issue),
    /// Issue or renew a client certificate
    Client(client::Client),
    /// Revoke a client certificate, or a token in the nodes' token file
    Revoke(revoke::Revoke),
    /// List certificates and their expiry dates; fails if any has expired
    Show(show::Show),
}

impl Security {
    /// Runs the command.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Init(command) => command.run(output),
            Self::Issue(command) => command.run(output),
            Self::Client(command) => command.run(output),
            Self::Revoke(command) => command.run(output),
            Self::Show(command) => command.run(output),
        }
    }
}

#[cfg(test)]
mod tests;
