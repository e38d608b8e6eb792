//! `hearth token create`

use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::tokens::{NewToken, Role};
use serde::Serialize;

use super::info::TokenOutput;
use crate::support::arguments::{name, role_parser};
use crate::support::duration;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_ttl;

/// Creates a token. Only the token is printed to stdout, so that it can be redirected to a file.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: (umask 077; hearth token create ci --role write --prefix app/ --expires 30d > ci.token)
With -o json: {\"id\",\"name\",\"role\",\"prefixes\":[],\"expires_in_ms\",\"token\"}.")]
pub struct Create {
    /// Name of the token: 1 to 64 letters, digits, dots, dashes or underscores
    #[arg(value_parser = name)]
    pub name: String,
    /// Role granted by the token
    #[arg(long, value_parser = role_parser())]
    pub role: Role,
    /// Restrict the token to keys, age lists, locks and elections with this prefix; may be repeated
    /// [default: no restriction]
    #[arg(long = "prefix", value_name = "PREFIX")]
    pub prefixes: Vec<String>,
    /// Validity period, e.g. 12h or 30d [default: valid until revoked]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_long)]
    pub expires: Option<Duration>,
}

#[derive(Serialize)]
struct CreateOutput<'a> {
    #[serde(flatten)]
    info: &'a TokenOutput,
    token: &'a str,
}

impl Create {
    /// Creates the token and prints it.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Self { name, role, prefixes, expires: ttl } = self;
        let created = client.create_token(&NewToken { name, role, prefixes, ttl }).await?;
        let (info, token) = (TokenOutput::from(created.info), created.token.reveal());
        if output.format == Format::Json {
            return output.json(&CreateOutput { info: &info, token });
        }
        output.line(token)?;
        // Flush the token first, so that it is not lost if stderr blocks.
        output.flush()?;
        let TokenOutput { name, id, role, prefixes, expires_in_ms, .. } = &info;
        let scope = if prefixes.is_empty() {
            String::new()
        } else {
            format!(" for prefixes {}", prefixes.join(", "))
        };
        let time = expires_in_ms
            .map(Duration::from_millis)
            .map_or_default(|time| format!(", valid for {}", format_ttl(Some(time))));
        output.note(&format!(
            "created token {name} ({id}) with role {role}{scope}{time}. Store it now: it cannot \
             be shown again"
        ));
        Ok(())
    }
}
