//! `hearth kv compact`

use std::time::Duration;

use hearth_client::client::Client;

use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Discards the history before a revision on every node. Current values are not affected.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster compacts its history automatically, by age and size. Use this \
        command to discard old values sooner. Afterwards, reads at older revisions fail, as do \
        watches that resume after an older revision. During `hearth kv hold`, asks for \
        confirmation. Requires the admin role.\n\
        With -o json: {\"oldest_revision\"}."
)]
pub struct Compact {
    /// Oldest revision to keep readable. `hearth status` shows the current revision
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub revision: u64,
    /// Skip the confirmation prompt during a hold
    #[arg(long)]
    pub yes: bool,
}

impl Compact {
    /// Compacts the history and prints the oldest readable revision.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        if !self.yes
            && let Some(history) = client.cluster().await?.history
            && let Some(hold_ms) = history.hold_ms
            && self.revision > history.oldest_revision
        {
            let remaining = humantime::format_duration(Duration::from_secs(hold_ms.div_ceil(1000)));
            confirm(&format!(
                "The history is held for another {remaining}. Discard it before revision {} anyway?",
                self.revision
            ))?;
        }
        let response = client.compact(self.revision).await?;
        output.json_or_line(
            &response,
            &format!("compacted: the oldest readable revision is {}", response.oldest_revision),
        )
    }
}
