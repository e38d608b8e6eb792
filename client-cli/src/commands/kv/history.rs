//! `hearth kv history`

use hearth_client::client::Client;
use hearth_client::history::KeyChange;
use hearth_client::list::PAGE_KEYS_MAX;

use super::format::format_local_time;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_size;

/// Lists the changes of a key, newest first.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "TIME is local, and precise to one second: the change was made at that time \
        or less than a second later. To read a version, pass its revision to `hearth kv get \
        --revision`. Exits with code 3 if the key is not in the history.\n\
        With -o json: one object, as from GET /v1/history/{key}."
)]
pub struct History {
    /// Key whose changes to list
    pub key: String,
    /// Maximum number of changes to list, up to 1000 [default: 100 on a terminal, otherwise all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: Option<u16>,
    /// List only the changes before this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    pub before: Option<u64>,
}

impl History {
    /// Prints one page of changes, or all of them.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let is_complete = self.limit.is_none() && !output.is_terminal();
        let limit = if is_complete { Some(PAGE_KEYS_MAX) } else { self.limit };
        let mut history = client.kv_history(&self.key, limit, self.before).await?;
        while is_complete && history.next.is_some() {
            let page = client.kv_history(&self.key, limit, history.next).await?;
            history.items.extend(page.items);
            history.oldest_revision = page.oldest_revision;
            history.next = page.next;
        }
        if history.items.is_empty() && history.next.is_none() && self.before.is_none() {
            return Err(Failure::KeyNotFound(self.key));
        }
        if output.format == Format::Json {
            return output.json(&history);
        }
        let rows = history.items.iter().map(row).collect();
        output.table(["REVISION", "TIME", "EVENT", "VERSION", "SIZE"], rows)?;
        output.flush()?;
        output.note(&format!(
            "times are up to 1 s early. The oldest readable revision is {}",
            history.oldest_revision
        ));
        if let Some(next) = history.next {
            output.note(&format!("more changes are available: continue with --before {next}"));
        }
        Ok(())
    }
}

fn row(change: &KeyChange) -> [String; 5] {
    [
        change.revision.to_string(),
        format_local_time(change.time.as_deref(), "%FT%T%.3f%:z"),
        change.event.to_string(),
        change.version.map_or_default(|version| version.to_string()),
        change.bytes.map_or_default(format_size),
    ]
}
