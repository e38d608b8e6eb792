//! `hearth token revoke`

use hearth_client::client::Client;
use hearth_client::error::{Code, Error};
use serde::Serialize;

use crate::support::arguments::name;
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
        // The argument may be a secret, which neither a node's log nor an error may show.
        name(&self.name).map_err(|rule| {
            Failure::Usage(format!("the token's name or ID {rule}: see `hearth token list`"))
        })?;
        let mut result = client.revoke_token(&self.name).await;
        if let Err(Error::Api(problem)) = &mut result
            && problem.has_code(Code::TokenNotFound)
        {
            problem.detail = "no token has this name or ID: see `hearth token list`".to_owned();
        }
        result?;
        output.json_or_line(
            &RevokeOutput { token: &self.name, revoked: true },
            &format!("revoked {}", self.name),
        )
    }
}
