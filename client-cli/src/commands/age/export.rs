//! `hearth age export`

use futures_util::{StreamExt, TryStreamExt, stream};
use hearth_client::client::Client;
use hearth_client::kv::Consistency;

use crate::data::csv::{AGES_HEADER, age_row};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::output_counter;
use crate::support::text::format_count;

/// Number of lists that are read concurrently.
const READS_IN_FLIGHT: usize = 32;

/// Prints names and ages as CSV, for `hearth age import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The first row is the header name,age. The names are in byte order, and the \
        ages of each name in the order in which they were appended. The output is CSV even with -o \
        json, and is incomplete unless the exit code is 0.\n\n\
        Each list is read at one moment, but the lists are read one after another. For a snapshot \
        of everything, use `hearth backup save`."
)]
pub struct Export {
    /// Export only the names that begin with this
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: String,
}

impl Export {
    /// Prints the rows, and a summary on stderr.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let (mut after, mut ages) = (None, 0);
        let progress = output_counter("ages", output);
        loop {
            let page = client.list_names(&self.prefix, after.as_deref()).await?;
            if after.is_none() {
                output.bytes(AGES_HEADER.as_bytes())?;
            }
            let mut lists = stream::iter(&page.items)
                .map(|item| client.list_ages(&item.name, Consistency::Linearizable))
                .buffered(READS_IN_FLIGHT);
            while let Some(list) = lists.try_next().await? {
                ages += list.len() as u64;
                let rows: String = list.iter().map(|(name, age)| age_row(name, *age)).collect();
                output.bytes(rows.as_bytes())?;
                progress.set_position(ages);
            }
            drop(lists);
            after = page.next;
            if after.is_none() {
                drop(progress);
                output.flush()?;
                output.note(&format!("{} exported", format_count(ages, "age")));
                return Ok(());
            }
        }
    }
}
