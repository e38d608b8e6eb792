//! `hearth session close`

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Closes a session, deleting its keys and releasing its locks. Its client detects this at the
/// next renewal.
#[derive(Debug, clap::Args)]
pub struct Close {
    /// Session ID, as shown by `hearth session list`
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub session: u64,
}

impl Close {
    /// Closes the session.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        if client.close_session(self.session).await? {
            output.note(&format!("session {} closed", self.session));
            Ok(())
        } else {
            Err(Failure::Failed(format!("session {} not found", self.session)))
        }
    }
}
