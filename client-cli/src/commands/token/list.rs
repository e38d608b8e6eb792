//! `hearth token list`

use crate::client::Client;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::commands::text::time_left;
use crate::tokens::{Info, Source};

/// Lists all tokens: those of the cluster, and those in the configuration of the node that answers.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
SOURCE  cluster: every node takes it, and `hearth token revoke` takes it away
        configuration: in the node's token file; revoke it with `hearth security revoke`
        certificate: a client certificate listed in that file; `hearth security show` lists all

With -o json: the answer of GET /v1/tokens.")]
pub struct List {}

impl List {
    /// Asks and writes the table.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let tokens = client.tokens().await?;
        match output.format {
            Format::Json => output.json(&tokens),
            Format::Table => output.table(
                ["NAME", "ID", "ROLE", "PREFIXES", "EXPIRES IN", "SOURCE"],
                tokens.items.into_iter().map(row).collect(),
            ),
        }
    }
}

fn row(token: Info) -> [String; 6] {
    [
        token.name,
        if token.id.is_empty() { "-".to_owned() } else { token.id },
        token.role.to_string(),
        if token.prefixes.is_empty() { "all".to_owned() } else { token.prefixes.join(", ") },
        match token.expires_in {
            _ if token.expired => "expired".to_owned(),
            None if token.source == Some(Source::Certificate) => "-".to_owned(),
            None => "never".to_owned(),
            time => time_left(time),
        },
        token.source.map(|source| source.to_string()).unwrap_or_default(),
    ]
}
