//! `hearth kv import`

use std::collections::BTreeMap;
use std::path::PathBuf;

use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::kv::Consistency;
use hearthdb_api::tables::{TableInfo, TableSummary};
use serde::Serialize;

use self::lines::Contents;
use super::format::format_key_count;
use crate::data::live_state::LiveState;
use crate::import::catalog;
use crate::import::input::Input;
use crate::import::writer::{Counts, Existing, write_keys};
use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::import::{is_temporary, repeat_advice};
use crate::support::output::Output;

mod lines;

/// Writes the keys from `hearth kv export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The input can also be JSON lines with \"key\", either \
        \"text\" or \"value_base64\", and optionally \"content_type\" and \"expires_at\". Nothing \
        is written unless the whole input is valid and complete. Unknown fields and duplicate keys \
        are errors. The keys are held in memory, and the values in a temporary file in TMPDIR.\n\n\
        A key with a TTL keeps its deadline, and is skipped if the deadline has passed. Revisions \
        and versions are not preserved. Keys that are not in the input are left \
        unchanged. An exported table is declared, unless it already is. The import is not atomic; if it is interrupted, repeat it. The input has no \
        users or roles, so protect this cluster before you import confidential keys.\n\n\
        A key that exists with another value is kept and listed, unless you pass --overwrite or \
        --skip-existing. So is a row that an index refuses, with the row that has its unique value. \
        The import continues, and then exits with code 1.\n\n\
        Jobs and web sessions are skipped, unless you pass --include, or the export's prefix began \
        with theirs, such as hearth/queues/.\n\
        With -o json: {\"set\",\"kept\",\"expired\",\"session_keys\",\"not_included\",\"refused\"}.")]
pub struct Import {
    /// Input file; `-` reads from stdin
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Replace the keys that exist
    #[arg(long, conflicts_with = "skip_existing")]
    pub overwrite: bool,
    /// Keep the keys that exist, and do not fail if their values differ
    #[arg(long)]
    pub skip_existing: bool,
    /// Skip keys that are attached to a session or an etcd lease, instead of failing
    #[arg(long)]
    pub skip_session_keys: bool,
    /// Also import these keys. A job then runs here too, and a logout since the export is undone
    #[arg(long, value_name = "KINDS", value_delimiter = ',')]
    include: Vec<LiveState>,
    #[command(flatten)]
    fencing: FenceArgs,
}

impl Import {
    /// Checks the input, writes its keys and prints their number.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let read = |input: &mut Input| lines::read(input, self.skip_session_keys, &self.include);
        let Contents { staged, session_keys, not_included, tables } =
            Input::parse(&self.file, output, read)?;
        if !tables.is_empty() {
            declare_missing(client, &tables, output).await?;
        }
        let total = format_key_count(staged.keys);
        let existing = match (self.overwrite, self.skip_existing) {
            (_, true) => Existing::Skip,
            (true, false) => Existing::Overwrite,
            (false, false) => Existing::Compare,
        };
        let mut counts = Counts::default();
        let written = write_keys(client, staged, existing, "keys", &mut counts, output).await;
        let Counts { set, kept, expired, refused } = counts;
        if let Err(failure) = written {
            let advice = repeat_advice(is_temporary(&failure));
            output.note(&format!(
                "the import is incomplete: it set at least {set} of {total}{advice}"
            ));
            return Err(failure);
        }
        let mut summary = format!("{} set", format_key_count(set));
        for (count, reason) in [
            (kept, "already existed"),
            (expired, "skipped (expired)"),
            (session_keys, "skipped (attached to a session)"),
            (not_included, "skipped (jobs and web sessions; see --include)"),
            (refused, "refused"),
        ] {
            if count > 0 {
                summary.push_str(&format!(", {count} {reason}"));
            }
        }
        let result = ImportOutput { set, kept, expired, session_keys, not_included, refused };
        output.json_or_line(&result, &summary)?;
        output.flush()?;
        if refused > 0 { Err(Failure::Reported) } else { Ok(()) }
    }
}

/// Number of keys that were written, and that were not for each reason.
#[derive(Serialize)]
struct ImportOutput {
    set: u64,
    kept: u64,
    expired: u64,
    session_keys: u64,
    not_included: u64,
    refused: u64,
}

/// Declares those of the `exported` tables that the cluster does not know.
async fn declare_missing(
    client: &Client,
    exported: &BTreeMap<String, TableInfo>,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let tables = client.tables(Consistency::Linearizable).await?;
    let is_declared =
        |prefix: &str| tables.items.iter().any(|it| it.is_declared && it.prefix == prefix);
    let entries = exported.iter().map(|(prefix, info)| (prefix.as_str(), info));
    let missing = Vec::from_iter(entries.filter(|(prefix, _)| !is_declared(prefix)));
    catalog::check_room(&tables, &missing)?;
    for (prefix, info) in missing {
        match catalog::declare(client, &TableSummary::new(prefix, None), info).await {
            // A token for the table alone may still write its rows.
            Err(Failure::Client(error)) if error.has_code(Code::Forbidden) => {
                output.note(&format!("the table {prefix} stays without its types: {error}"));
            }
            // A declaration that has been made meanwhile stays, like an earlier one.
            result => _ = result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
