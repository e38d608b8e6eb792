//! `hearth index list`

use hearth_client::client::Client;
use hearth_client::indexes::{IndexInfo, IndexReplacement, IndexState};
use hearthdb_model::terminal::escape_line;

use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Lists the indexes of the tables that the principal may read.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "STATE    building, ready, failed or dropping. Only a ready index is in effect\n\
        ENTRIES  number of rows in the index. A row without the first field has no entry\n\
        ROWS     number of keys in the table\n\n\
        With -o json, one line per index: \
        {\"name\",\"state\",\"rows\",\"rows_done\",\"entries\",\"failure\"}."
)]
pub struct List {}

impl List {
    /// Fetches and prints the indexes.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let indexes = client.indexes().await?;
        if output.format == Format::Json {
            return indexes.iter().try_for_each(|index| output.json(index));
        }
        let header = ["NAME", "STATE", "PROGRESS", "ENTRIES", "ROWS"];
        output.table(header, indexes.iter().map(row).collect())?;
        let mut notable =
            indexes.iter().filter(|it| it.failure.is_some() || it.replacement.is_some());
        notable.try_for_each(|index| output.line(&describe(index)))
    }
}

fn row(index: &IndexInfo) -> [String; 5] {
    let IndexInfo { name, state, entries, rows, .. } = index;
    [name.clone(), state.to_string(), progress(index), entries.to_string(), rows.to_string()]
}

fn progress(index: &IndexInfo) -> String {
    match index.state {
        IndexState::Ready => "100%".to_owned(),
        IndexState::Building => percent(index.rows_done, index),
        _ => "-".to_owned(),
    }
}

fn percent(rows_done: u64, index: &IndexInfo) -> String {
    format!("{}%", rows_done.saturating_mul(100) / index.rows.max(1))
}

/// Formats a line such as `index users/:unique:email is building (40%)`.
pub(crate) fn describe(index: &IndexInfo) -> String {
    let state = match (&index.failure, &index.replacement, index.state) {
        (Some(failure), ..) => format!("has failed: {failure}"),
        (_, Some(IndexReplacement { failure: Some(failure), .. }), _) => {
            format!(
                "still ignores only the case of A to Z, because its replacement has failed: {failure}"
            )
        }
        (_, Some(IndexReplacement { rows_done, .. }), _) => {
            format!(
                "is being replaced, to ignore the case of every letter ({})",
                percent(*rows_done, index)
            )
        }
        (.., IndexState::Building) => format!("is building ({})", progress(index)),
        (.., state) => format!("is {state}"),
    };
    escape_line(&format!("index {} {state}", index.name))
}
