//! `hearth security`: certificates, secrets and the first token, made on this machine. No cluster is asked.
//!
//! Two CAs. That of HTTP signs what nodes show to clients, and the certificates of clients. That of peers signs for nodes
//! alone: with one of its certificates one can be a member, which no client should. Each stays where it was made; a node
//! gets only what it needs.

use super::failure::Failure;
use super::output::Output;

mod authority;
mod certificate;
pub mod client;
pub mod init;
pub mod issue;
mod node;
pub mod revoke;
mod secret;
pub mod show;

/// Where everything is, unless `--dir` says otherwise.
const DIR: &str = "hearth-security";

/// What to do for security.
#[derive(Debug, clap::Subcommand)]
pub enum Security {
    /// Make all that a new cluster needs: CAs, certificates, a secret, a token, and each node's configuration
    Init(init::Init),
    /// Make what one more node needs, or renew a node's certificates
    Issue(issue::Issue),
    /// Make or renew a client certificate
    Client(client::Client),
    /// Revoke a client certificate, or a token in the nodes' token file
    Revoke(revoke::Revoke),
    /// Show whose certificates there are, and when they end; fails when one has ended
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
