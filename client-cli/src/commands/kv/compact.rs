//! `hearth kv compact`

use hearth_client::client::Client;
use hearth_client::error::{Code, Error};

use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::Output;

/// Discards the history before a revision on every node. Current values are not affected.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster compacts its history automatically, by age and size. Use this \
        command to discard old values sooner. Afterwards, reads at older revisions fail, as do \
        watches that resume after an older revision. Fails during `hearth kv hold`. Requires the \
        admin role.\n\
        With -o json: {\"oldest_revision\"}."
)]
pub struct Compact {
    /// Oldest revision to keep readable. `hearth status` shows the current revision
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub revision: u64,
    /// Discard the history even if it is held, which fires an alert
    #[arg(long)]
    pub override_hold: bool,
    /// Has no effect. The scripts that pass it routinely must not override a hold
    #[arg(long, hide = true)]
    pub yes: bool,
}

impl Compact {
    /// Compacts the history and prints the oldest readable revision.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let release = next_command("hearth kv hold", &[], "--release");
        let held_advice = format!(
            "nothing was discarded. End the hold with `{release}`, or pass --override-hold"
        );
        // A node of release 0.7.0 leaves this check to the CLI.
        if !self.override_hold
            && let Some(history) = client.cluster().await?.history
            && history.hold_ms.is_some()
            && self.revision > history.oldest_revision
        {
            return Err(Failure::Failed(format!("the history is held, so {held_advice}")));
        }
        let result = if self.override_hold {
            client.compact_overriding_hold(self.revision).await
        } else {
            client.compact(self.revision).await
        };
        let response = result.map_err(|error| match error {
            Error::Api(mut problem) if problem.has_code(Code::HistoryHeld) => {
                problem.detail = held_advice;
                Error::Api(problem)
            }
            error => error,
        })?;
        output.json_or_line(
            &response,
            &format!("compacted: the oldest readable revision is {}", response.oldest_revision),
        )
    }
}
