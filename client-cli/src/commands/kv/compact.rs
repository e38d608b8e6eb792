//! `hearth kv compact`

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Discards the history before a revision on every node. Current values are not affected.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster compacts its history automatically, by age and size. Use this \
        command to discard old values sooner. Afterwards, reads at older revisions fail, as do \
        watches that resume after an older revision. Requires the admin role.\n\
        With -o json: {\"oldest_revision\"}."
)]
pub struct Compact {
    /// Oldest revision to keep readable. `hearth status` shows the current revision
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub revision: u64,
}

impl Compact {
    /// Compacts the history and prints the oldest readable revision.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let response = client.compact(self.revision).await?;
        output.json_or_line(
            &response,
            &format!("compacted: the oldest readable revision is {}", response.oldest_revision),
        )
    }
}
