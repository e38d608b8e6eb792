//! `hearth kv hold`

use std::time::Duration;

use hearth_client::client::Client;

use crate::support::duration;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Keeps the history from being compacted during an incident.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "While it is held, the history does not age, and may grow to three quarters \
        of the disk space that is free or holds history. Only a lack of space or `hearth kv \
        compact --override-hold` compacts it, which fires an alert. The compactions of etcd \
        clients take effect when the hold ends. Requires the admin role.\n\
        With -o json: {\"oldest_revision\",\"oldest_time\",\"retention_ms\",\"hold_ms\"}."
)]
pub struct Hold {
    /// Time from now on for which to hold it, up to 30 days. This replaces an earlier hold
    #[arg(long = "for", value_name = "DURATION", default_value = "24h", value_parser = duration::parse_long)]
    duration: Duration,
    /// End the hold
    #[arg(long, conflicts_with = "duration")]
    release: bool,
}

impl Hold {
    /// Sets or ends the hold, and prints how far back the history reaches.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let history = client.hold_history((!self.release).then_some(self.duration)).await?;
        let state = match self.release {
            true => "released".to_owned(),
            false => format!("held for {}", humantime::format_duration(self.duration)),
        };
        let time = history.oldest_time.as_ref().map_or_default(|time| format!("{time}, "));
        let line = format!(
            "{state}: the history reaches back to {time}revision {}",
            history.oldest_revision
        );
        output.json_or_line(&history, &line)
    }
}
