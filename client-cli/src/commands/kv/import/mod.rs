//! `hearth kv import`
//!
//! The whole input is checked and staged before the first write, because a truncated or
//! contradictory file may reveal itself only at its end.

use std::path::PathBuf;
use std::time::SystemTime;

use bytes::Bytes;
use hearth_client::batch::{BODY_BYTES_MAX, BatchOpResult, OPERATIONS_MAX, Operation};
use hearth_client::client::Client;
use hearth_client::error::{Code, Error, Outcome, Problem};
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::{Condition, Consistency};
use hearth_client::txn::{self, Op, Txn};
use hearthdb_model::index::IndexDefinition;
use serde::Serialize;

use self::staging::Staged;
use super::format::format_key_count;
use crate::data::export_format::Entry;
use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::import::{
    Input, is_temporary, progress_bar, quote, repeat_advice, without_idempotency_key, write_batch,
    write_failure,
};
use crate::support::output::Output;

mod lines;
pub(crate) mod staging;

/// Maximum size of an operation in JSON, excluding its key and value.
const OPERATION_OVERHEAD_BYTES: usize = 700;

/// Writes the keys from `hearth kv export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The input can also be JSON lines with \"key\", either \
        \"text\" or \"value_base64\", and optionally \"content_type\" and \"expires_at\". Nothing \
        is written unless the whole input is valid and complete. Unknown fields and duplicate keys \
        are errors. The keys are held in memory, and the values in a temporary file in TMPDIR.\n\n\
        A key with a TTL keeps its deadline, and is skipped if the deadline has passed. Revisions \
        and versions are not preserved. Keys that are not in the input are left \
        unchanged. The import is not atomic; if it is interrupted, repeat it. The input has no \
        users or roles, so protect this cluster before you import confidential keys.\n\n\
        A key that exists with another value is kept and listed, unless you pass --overwrite or \
        --skip-existing. So is a row that an index refuses, with the row that has its unique value. \
        The import continues, and then exits with code 1.\n\
        With -o json: {\"set\",\"kept\",\"expired\",\"session_keys\",\"refused\"}.")]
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
    #[command(flatten)]
    fencing: FenceArgs,
}

/// The conflict policy for a key that already exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existing {
    /// Keeps it, and counts it as refused if its value differs. An import can thus be repeated.
    Compare,
    Skip,
    Overwrite,
}

/// Number of keys that were written, and that were skipped for each reason.
#[derive(Default, Serialize)]
pub(crate) struct ImportOutput {
    pub(crate) set: u64,
    pub(crate) kept: u64,
    expired: u64,
    session_keys: u64,
    /// The number of keys that have another value, or that an index has refused.
    pub(crate) refused: u64,
}

/// Puts waiting to be sent, with their line numbers, keys and values.
#[derive(Default)]
struct PendingBatch {
    puts: Vec<Op>,
    rows: Vec<(u64, String, Bytes)>,
    bytes: usize,
}

impl Import {
    /// Checks the input, writes its keys and prints their number.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let staged = Input::parse(&self.file, |input| Staged::read(input, self.skip_session_keys))?;
        let mut counts =
            ImportOutput { session_keys: staged.session_keys, ..ImportOutput::default() };
        let total = staged.keys;
        let existing = match (self.overwrite, self.skip_existing) {
            (_, true) => Existing::Skip,
            (true, false) => Existing::Overwrite,
            (false, false) => Existing::Compare,
        };
        let written = write_keys(client, staged, existing, &mut counts, output).await;
        if let Err(failure) = written {
            output.note(&format!(
                "the import is incomplete: it set at least {} of {}{}",
                counts.set,
                format_key_count(total),
                repeat_advice(is_temporary(&failure))
            ));
            return Err(failure);
        }
        let mut summary = format!("{} set", format_key_count(counts.set));
        for (count, reason) in [
            (counts.kept, "already existed"),
            (counts.expired, "skipped (expired)"),
            (counts.session_keys, "skipped (attached to a session)"),
            (counts.refused, "refused"),
        ] {
            if count > 0 {
                summary.push_str(&format!(", {count} {reason}"));
            }
        }
        output.json_or_line(&counts, &summary)?;
        output.flush()?;
        if counts.refused > 0 { Err(Failure::Reported) } else { Ok(()) }
    }
}

/// Writes the keys in batches. Lists those that are refused, and continues.
pub(crate) async fn write_keys(
    client: &Client,
    mut staged: Staged,
    existing: Existing,
    counts: &mut ImportOutput,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let bar = progress_bar(staged.keys, "keys");
    let mut report = |text: &str| bar.suspend(|| output.note(text));
    let mut batch = PendingBatch::default();
    for entry in bar.wrap_iter(staged.entries().map_err(Failure::Failed)?) {
        let (line, entry) = entry.map_err(Failure::Failed)?;
        let bytes = operation_bytes_max(entry.key.len(), entry.value.len());
        if batch.rows.len() == OPERATIONS_MAX || batch.bytes + bytes > BODY_BYTES_MAX {
            std::mem::take(&mut batch).send(client, existing, counts, &mut report).await?;
        }
        let row = (line, entry.key.clone(), Bytes::copy_from_slice(&entry.value));
        let Some(put) = to_put(entry, SystemTime::now()) else {
            counts.expired += 1;
            continue;
        };
        batch.puts.push(put);
        batch.rows.push(row);
        batch.bytes += bytes;
    }
    batch.send(client, existing, counts, &mut report).await
}

/// Returns the put for `entry`, or `None` if the key has expired by `now`.
fn to_put(entry: Entry, now: SystemTime) -> Option<Op> {
    let ttl = match entry.expires_at {
        Some(deadline) => Some(deadline.duration_since(now).ok().filter(|ttl| !ttl.is_zero())?),
        None => None,
    };
    Some(Op::put(entry.key, entry.value.into(), entry.content_type, ttl, None))
}

/// Returns an upper bound of the size of a put in a request. JSON needs up to six bytes
/// for each byte of the key, and the value is in Base64.
fn operation_bytes_max(key_bytes: usize, value_bytes: usize) -> usize {
    OPERATION_OVERHEAD_BYTES + 6 * key_bytes + 4 * value_bytes.div_ceil(3)
}

impl PendingBatch {
    /// Writes all keys if none exists and none is refused, and returns whether it has. That takes one
    /// command, whereas a batch takes one for each conditional put.
    async fn create_all(&self, client: &Client) -> Result<bool, Failure> {
        let absent = self.rows.iter().map(|(_, key, _)| txn::Condition {
            key: key.clone(),
            exists: Some(false),
            ..txn::Condition::default()
        });
        let txn = Txn { conditions: absent.collect(), ..Txn::unconditional(self.puts.clone()) };
        match client.txn(&txn, Some(&IdempotencyKey::random())).await {
            Ok(result) => Ok(result.succeeded),
            // The batch tells which key is the cause.
            Err(Error::Api(problem))
                if !problem.retryable && problem.outcome != Outcome::Unknown =>
            {
                Ok(false)
            }
            Err(error) => Err(without_idempotency_key(error)),
        }
    }

    async fn send(
        self,
        client: &Client,
        existing: Existing,
        counts: &mut ImportOutput,
        report: &mut impl FnMut(&str),
    ) -> Result<(), Failure> {
        if self.puts.is_empty() {
            return Ok(());
        }
        if existing == Existing::Compare && self.create_all(client).await? {
            counts.set += self.puts.len() as u64;
            return Ok(());
        }
        let operations = self.puts.into_iter().map(|put| match existing {
            Existing::Compare | Existing::Skip => Operation::from(put).only_if(Condition::Absent),
            Existing::Overwrite => Operation::from(put),
        });
        let results = write_batch(client, &Vec::from_iter(operations)).await?;
        let mut to_compare = Vec::new();
        for (result, (line, key, value)) in results.into_iter().zip(self.rows) {
            match result {
                Ok(_) => counts.set += 1,
                Err(problem) if problem.has_code(Code::PreconditionFailed) => match existing {
                    Existing::Compare => to_compare.push((line, key, value)),
                    Existing::Skip | Existing::Overwrite => counts.kept += 1,
                },
                Err(problem) if problem.index.is_some() && !problem.retryable => {
                    counts.refused += 1;
                    let reason = explain_refusal(client, &problem, &value).await?;
                    report(&format!("line {line}: {} was refused: {reason}", quote(&key)));
                }
                Err(mut problem) => {
                    problem.detail = format!("line {line}: {}", problem.detail);
                    return Err(write_failure(&key, problem));
                }
            }
        }
        compare(client, to_compare, counts, report).await
    }
}

/// Counts the `rows` whose keys exist: as kept if they have the same value, and otherwise as refused.
async fn compare(
    client: &Client,
    rows: Vec<(u64, String, Bytes)>,
    counts: &mut ImportOutput,
    report: &mut impl FnMut(&str),
) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    let reads = Vec::from_iter(rows.iter().map(|(_, key, _)| Operation::get(key)));
    let results = client.batch(&reads, None).await?;
    for (result, (line, key, value)) in results.into_iter().zip(rows) {
        let stored = match result {
            BatchOpResult::Read { value: Some(stored), .. } => Some(stored.0),
            // The stored values may be too large for one response.
            _ => client.kv_get(&key, Consistency::Linearizable).await?.map(|stored| stored.bytes),
        };
        if stored == Some(value) {
            counts.kept += 1;
        } else {
            counts.refused += 1;
            report(&format!(
                "line {line}: {} was refused: it has another value. Pass --overwrite or \
                 --skip-existing",
                quote(&key)
            ));
        }
    }
    Ok(())
}

/// Returns why an index has refused `row`. Names the row that has its value, if the client may read it.
async fn explain_refusal(
    client: &Client,
    problem: &Problem,
    row: &[u8],
) -> Result<String, Failure> {
    let name = problem.index.as_ref().filter(|_| problem.has_code(Code::Duplicate));
    let index = name.and_then(|name| name.parse::<IndexDefinition>().ok());
    let term = index.as_ref().and_then(|index| index.term(row).ok()?);
    let Some((index, term)) = index.zip(term) else {
        return Ok(problem.detail.clone());
    };
    let position = match client.find_in_index(index.name(), term).await {
        // The client may not read the table, or the index has just been dropped.
        Err(Error::Api(problem)) if !problem.retryable => None,
        position => position?,
    };
    Ok(match position.as_deref().and_then(|position| index.row_key(position)) {
        Some(holder) => format!("{} has the same value in index {}", quote(holder), index.name()),
        None => problem.detail.clone(),
    })
}

#[cfg(test)]
mod tests;
