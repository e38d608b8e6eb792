//! `hearth local-program`: runs a node's local program once.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Runs a node's local program and prints its exit code, in either output format.
#[derive(Debug, clap::Args)]
pub struct LocalProgram {}

impl LocalProgram {
    /// Prints the program's exit code as the result. It does not become the exit code of `hearth`.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        output.json(&client.local_program().await?)
    }
}
