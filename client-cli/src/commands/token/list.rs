//! `hearth token list`

use std::time::Duration;

use hearth_client::client::Client;
use serde::Serialize;

use super::info::TokenOutput;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_ttl;

/// Lists the cluster's tokens and those in the responding node's token file.
#[derive(Debug, clap::Args)]
#[command(after_help = "SOURCE  cluster: accepted by every node; revoke it with `hearth token \
        revoke`\n        configuration: in the node's token file; revoke it with `hearth security \
        revoke`\n        certificate: a client certificate listed in that file; `hearth security \
        show` lists all certificates\n\n\
        With -o json: the response of GET /v1/tokens.")]
pub struct List {}

#[derive(Serialize)]
struct ListOutput {
    revision: u64,
    items: Vec<TokenOutput>,
}

impl List {
    /// Fetches and prints the tokens.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let list = client.tokens().await?;
        let tokens = ListOutput {
            revision: list.revision,
            items: list.items.into_iter().map(Into::into).collect(),
        };
        match output.format {
            Format::Json => output.json(&tokens),
            Format::Table => output.table(
                ["NAME", "ID", "ROLE", "PREFIXES", "EXPIRES IN", "SOURCE"],
                tokens.items.into_iter().map(row).collect(),
            ),
        }
    }
}

fn row(token: TokenOutput) -> [String; 6] {
    [
        token.name,
        if token.id.is_empty() { "-".to_owned() } else { token.id.clone() },
        token.role,
        if token.prefixes.is_empty() { "all".to_owned() } else { token.prefixes.join(", ") },
        match token.expires_in_ms.map(Duration::from_millis) {
            _ if token.expired => "expired".to_owned(),
            None if token.id.is_empty() => "-".to_owned(),
            None => "never".to_owned(),
            time => format_ttl(time),
        },
        token.source.to_string(),
    ]
}
