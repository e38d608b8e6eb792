//! `hearth kv hold`

use std::time::Duration;

use hearth_client::client::Client;

use crate::support::duration;
use crate::support::failure::Failure;
use crate::support::output::Output;

const DURATION_DEFAULT: Duration = Duration::from_hours(24);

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
    /// Time from now on for which to hold it, up to 30 days. This replaces an earlier hold [default:
    /// 24h, or the rest of a longer hold]
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_long)]
    duration: Option<Duration>,
    /// End the hold
    #[arg(long, conflicts_with = "duration")]
    release: bool,
}

impl Hold {
    /// Sets or ends the hold, and prints how far back the history reaches.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let duration = match self.duration {
            None if !self.release => {
                // The runbook's command must not shorten a colleague's hold.
                let rest_ms = client.cluster().await?.history.and_then(|history| history.hold_ms);
                Some(DURATION_DEFAULT.max(Duration::from_secs(rest_ms.unwrap_or(0).div_ceil(1000))))
            }
            duration => duration,
        };
        let history = client.hold_history(duration).await?;
        let state = match duration {
            None => "released".to_owned(),
            Some(duration) => format!("held for {}", humantime::format_duration(duration)),
        };
        let time = history.oldest_time.as_ref().map_or_default(|time| format!("{time}, "));
        let line = format!(
            "{state}: the history reaches back to {time}revision {}",
            history.oldest_revision
        );
        output.json_or_line(&history, &line)
    }
}
