//! `hearth token revoke`

use hearth_client::client::Client;
use serde::Serialize;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Revokes a token. All nodes reject it within a second.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json: {\"token\",\"revoked\"}.")]
pub struct Revoke {
    /// Name or ID of the token
    #[arg(value_name = "NAME|ID")]
    pub name: String,
}

#[derive(Serialize)]
struct RevokeOutput<'a> {
    token: &'a str,
    revoked: bool,
}

impl Revoke {
    /// Revokes the token.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        client.revoke_token(&self.name).await?;
        output.json_or_line(
            &RevokeOutput { token: &self.name, revoked: true },
            &format!("revoked {}", self.name),
        )
    }
}
