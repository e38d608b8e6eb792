//! `hearth session list`

use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::sessions::SessionInfo;

use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_ttl;

/// Lists all sessions in ID order.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json, one line per session: \
        {\"session\",\"ttl_ms\",\"name\",\"owner\",\"keys\",\"locks\":[]}.")]
pub struct List {}

impl List {
    /// Fetches and prints the sessions.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let sessions = client.list_sessions().await?;
        match output.format {
            Format::Json => sessions.iter().try_for_each(|session| output.json(session)),
            Format::Table => output.table(
                ["SESSION", "NAME", "TOKEN NAME", "TTL", "KEYS", "LOCKS"],
                sessions.into_iter().map(row).collect(),
            ),
        }
    }
}

fn row(session: SessionInfo) -> [String; 6] {
    let SessionInfo { id, ttl_ms, name, owner, keys, locks, .. } = session;
    let ttl = format_ttl(Some(Duration::from_millis(ttl_ms)));
    [id.to_string(), name.into(), owner.into(), ttl, keys.to_string(), locks.join(", ")]
}
