//! `hearth kv import`
//!
//! The whole input is checked and staged before the first write, because a truncated or
//! contradictory file may reveal itself only at its end.

use std::path::PathBuf;
use std::time::SystemTime;

use hearth_client::batch::{BODY_BYTES_MAX, OPERATIONS_MAX, Operation};
use hearth_client::client::Client;
use hearth_client::error::{Code, Problem};
use hearth_client::kv::Condition;
use serde::Serialize;

use self::staging::Staged;
use super::export_format::Entry;
use super::format::format_key_count;
use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::import::{
    Input, is_temporary, progress_bar, repeat_advice, write_batch, write_failure,
};
use crate::support::output::{Format, Output};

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
        and versions are not preserved. Existing keys are overwritten, and other keys are left \
        unchanged. The import is not atomic; if it is interrupted, repeat it. The input has no \
        users or roles, so protect this cluster before you import confidential keys.\n\n\
        With -o json: {\"set\",\"kept\",\"expired\",\"session_keys\"}.")]
pub struct Import {
    /// Input file; `-` reads from stdin
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Do not overwrite existing keys
    #[arg(long)]
    pub skip_existing: bool,
    /// Skip keys that are attached to a session or an etcd lease, instead of failing
    #[arg(long)]
    pub skip_session_keys: bool,
    #[command(flatten)]
    fencing: FenceArgs,
}

/// Number of keys that were written, and that were skipped for each reason.
#[derive(Default, Serialize)]
pub(crate) struct ImportOutput {
    pub(crate) set: u64,
    pub(crate) kept: u64,
    expired: u64,
    session_keys: u64,
}

/// Receives the line, the key and the problem of a put that has failed. An error ends the import.
pub(crate) type OnProblem<'a> = dyn FnMut(u64, &str, Box<Problem>) -> Result<(), Failure> + 'a;

/// Operations waiting to be sent, with their line numbers and keys.
#[derive(Default)]
struct PendingBatch {
    operations: Vec<Operation>,
    keys: Vec<(u64, String)>,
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
        let mut stop = |line, key: &str, mut problem: Box<Problem>| {
            problem.detail = format!("line {line}: {}", problem.detail);
            Err(write_failure(key, problem))
        };
        let written = write_keys(client, staged, self.skip_existing, &mut counts, &mut stop).await;
        if let Err(failure) = written {
            output.note(&format!(
                "the import is incomplete: it set at least {} of {}{}",
                counts.set,
                format_key_count(total),
                repeat_advice(is_temporary(&failure))
            ));
            return Err(failure);
        }
        if output.format == Format::Json {
            return output.json(&counts);
        }
        let mut summary = format!("{} set", format_key_count(counts.set));
        for (count, reason) in [
            (counts.kept, "already existed"),
            (counts.expired, "skipped (expired)"),
            (counts.session_keys, "skipped (attached to a session)"),
        ] {
            if count > 0 {
                summary.push_str(&format!(", {count} {reason}"));
            }
        }
        output.line(&summary)
    }
}

/// Writes the keys in batches.
pub(crate) async fn write_keys(
    client: &Client,
    staged: Staged,
    skip_existing: bool,
    counts: &mut ImportOutput,
    on_problem: &mut OnProblem<'_>,
) -> Result<(), Failure> {
    let bar = progress_bar(staged.keys, "keys");
    let mut on_problem = |line, key: &str, problem| bar.suspend(|| on_problem(line, key, problem));
    let mut batch = PendingBatch::default();
    for entry in bar.wrap_iter(staged.into_entries()) {
        let (line, entry) = entry.map_err(Failure::Failed)?;
        let bytes = operation_bytes_max(entry.key.len(), entry.value.len());
        if batch.keys.len() == OPERATIONS_MAX || batch.bytes + bytes > BODY_BYTES_MAX {
            std::mem::take(&mut batch).send(client, counts, &mut on_problem).await?;
        }
        let key = entry.key.clone();
        let Some(operation) = to_operation(entry, skip_existing, SystemTime::now()) else {
            counts.expired += 1;
            continue;
        };
        batch.operations.push(operation);
        batch.keys.push((line, key));
        batch.bytes += bytes;
    }
    batch.send(client, counts, &mut on_problem).await
}

/// Returns the put for `entry`, or `None` if the key has expired by `now`.
fn to_operation(entry: Entry, skip_existing: bool, now: SystemTime) -> Option<Operation> {
    let mut operation = Operation::put(entry.key, entry.value);
    if let Some(content_type) = entry.content_type {
        operation = operation.content_type(content_type);
    }
    if let Some(deadline) = entry.expires_at {
        let ttl = deadline.duration_since(now).ok();
        operation = operation.ttl(ttl.filter(|ttl| !ttl.is_zero())?);
    }
    if skip_existing {
        operation = operation.only_if(Condition::Absent);
    }
    Some(operation)
}

/// Returns an upper bound of the size of a put in a request. JSON needs up to six bytes
/// for each byte of the key, and the value is in Base64.
pub(super) fn operation_bytes_max(key_bytes: usize, value_bytes: usize) -> usize {
    OPERATION_OVERHEAD_BYTES + 6 * key_bytes + 4 * value_bytes.div_ceil(3)
}

impl PendingBatch {
    async fn send(
        self,
        client: &Client,
        counts: &mut ImportOutput,
        on_problem: &mut OnProblem<'_>,
    ) -> Result<(), Failure> {
        if self.operations.is_empty() {
            return Ok(());
        }
        let results = write_batch(client, &self.operations).await?;
        for (result, (line, key)) in results.into_iter().zip(self.keys) {
            match result {
                Ok(_) => counts.set += 1,
                Err(problem) if problem.has_code(Code::PreconditionFailed) => counts.kept += 1,
                Err(problem) => on_problem(line, &key, problem)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
