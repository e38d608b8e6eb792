//! `hearth age import`
//!
//! An append is not idempotent, and idempotency keys expire. The import therefore derives its
//! progress from the stored lists, and appends only the ages that they lack. Two rules make that
//! safe:
//!
//! - It reads and writes while holding `LOCK`, and fences every write. A write of an earlier run
//!   is either applied before this run reads the lists, or rejected.
//! - At most one append per name is in flight, so a failed append leaves no gap in its list.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use hearth_client::batch::{BatchOpResult, OPERATIONS_MAX, Operation};
use hearth_client::client::Client;
use hearth_client::error::{Code, Problem};
use hearth_client::fence::InvalidFence;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::Consistency;
use hearth_client::locks::LockRequest;
use hearth_client::sessions::{NewSession, Session};
use hearthdb_store::backend::SequencedKey;
use serde::Serialize;

use self::rows::AgeLists;
use crate::import::input::Input;
use crate::support::arguments::FenceArgs;
use crate::support::bulk_write::to_idempotency_key;
use crate::support::failure::Failure;
use crate::support::import::{
    is_temporary, quote, repeat_advice, without_idempotency_key, write_failure,
};
use crate::support::output::Output;
use crate::support::progress::{Progress, progress_bar};
use crate::support::text::format_count;

mod rows;

/// The lock that every import holds.
const LOCK: &str = "hearth-age-import";
/// Time for which a killed import keeps the lock.
const SESSION_TTL: Duration = Duration::from_secs(10);
/// Number of lists that are read concurrently.
const READS_IN_FLIGHT: usize = 32;

/// Appends the ages from a CSV or JSON file. Repeating an import adds nothing twice.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The input is CSV, a JSON array or JSON lines, with the columns name and age. CSV \
        with only those two needs no header. The rows are held in memory, and nothing is written unless \
        all are valid. Their order and duplicates are preserved.\n\n\
        The stored list of each name is compared with its ages in the input. If the input starts \
        with the stored list, the remaining ages are appended. If the stored list starts with the \
        input, nothing is appended. Any other list is a conflict, and nothing is imported.\n\n\
        Imports take turns under the lock hearth-age-import. With -o json: \
        {\"added\",\"present\",\"skipped\"}, each a number of ages."
)]
pub struct Import {
    /// Input file; `-` reads from stdin
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Skip and list the names that already have other ages, instead of failing
    #[arg(long)]
    pub skip_conflicts: bool,
    #[command(flatten)]
    fencing: FenceArgs,
}

/// Number of ages that were appended, were already stored, or belong to conflicting names.
#[derive(Default, Serialize)]
struct ImportOutput {
    added: usize,
    present: usize,
    skipped: usize,
}

/// Names with the ages that remain to be appended. No slice is empty.
type Pending<'a> = VecDeque<(&'a str, &'a [u8])>;

impl Import {
    /// Checks the input, appends the missing ages and prints their number.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let lists = Input::parse(&self.file, output, rows::read)?;
        let new_session = NewSession {
            ttl: SESSION_TTL,
            name: format!("hearth age import (process {})", std::process::id()),
        };
        let session = client.open_session_with_keepalive(&new_session).await?;
        let result = self.import(&session, &lists, output).await;
        if let Err(error) = session.close().await {
            output.note(&format!("the lock {LOCK} stays held until it expires: {error}"));
        }
        let counts = result?;
        output.json_or_line(
            &counts,
            &format!(
                "{} added, {} already present, {} skipped",
                format_count(counts.added as u64, "age"),
                counts.present,
                counts.skipped
            ),
        )
    }

    async fn import(
        &self,
        session: &Session,
        lists: &AgeLists,
        output: &mut Output<'_>,
    ) -> Result<ImportOutput, Failure> {
        let client = &lock(session, output).await?;
        let mut counts = ImportOutput::default();
        let (mut pending, mut conflicts) = (Pending::new(), Vec::new());
        let bar = progress_bar(lists.len() as u64, "names compared");
        let mut comparisons = stream::iter(lists)
            .map(async |(name, ages)| {
                let stored = client.list_ages(name, Consistency::Linearizable).await?;
                let missing = missing_ages(ages, stored.into_iter().map(|(_, age)| age));
                Ok::<_, Failure>((name.as_str(), ages.len(), missing))
            })
            .buffered(READS_IN_FLIGHT);
        while let Some((name, total, missing)) = comparisons.try_next().await? {
            bar.inc(1);
            let Some(missing) = missing else {
                counts.skipped += total;
                conflicts.push(name);
                continue;
            };
            counts.present += total - missing.len();
            if !missing.is_empty() {
                pending.push_back((name, missing));
            }
        }
        drop(bar);
        if let Some(name) = conflicts.first().filter(|_| !self.skip_conflicts) {
            return Err(Failure::Failed(format!(
                "nothing was imported: the stored ages conflict with the input for {} of {} names, \
                 such as {}. Delete those lists with `hearth age delete`, or pass \
                 --skip-conflicts to import only the other names",
                conflicts.len(),
                lists.len(),
                quote(name)
            )));
        }
        for name in conflicts {
            output.note(&format!("skipping {name:?}, which already has other ages"));
        }
        counts.added = pending.iter().map(|(_, ages)| ages.len()).sum();
        let appended = append(client, pending, counts.added, output).await;
        appended.inspect_err(|failure| {
            // The next run acquires `LOCK` again, but not the lock in `--fence`.
            let has_lost_own_lock =
                failure.code() == Code::LockLost.as_str() && !self.fencing.is_set();
            let advice = repeat_advice(is_temporary(failure) || has_lost_own_lock);
            output.note(&format!("the import is incomplete{advice}"));
        })?;
        Ok(counts)
    }
}

/// Waits for [`LOCK`]. Returns a client whose writes are rejected once the lock is lost.
async fn lock(session: &Session, output: &mut Output<'_>) -> Result<Client, Failure> {
    let (client, request) = (session.client(), LockRequest::default());
    let mut lock = client.acquire_lock(LOCK, session.id(), &request, Duration::ZERO).await?;
    if lock.is_none() {
        output.note(&format!(
            "waiting for the lock {LOCK}, which another import holds. A killed import releases it \
             after {} s",
            SESSION_TTL.as_secs()
        ));
        lock = session.lock(LOCK, &request, None).await?;
    }
    let lock = lock.ok_or_else(|| Failure::LockTaken(LOCK.to_owned()))?;
    let fence = lock.if_fence_value().parse();
    let fence = fence.map_err(|error: InvalidFence| Failure::Failed(error.to_string()))?;
    Ok(client.fenced(fence))
}

/// Returns the end of `ages` that `stored` lacks, or `None` if neither starts with the other.
fn missing_ages(ages: &[u8], stored: impl ExactSizeIterator<Item = u8>) -> Option<&[u8]> {
    let missing = ages.get(stored.len()..).unwrap_or_default();
    let is_same = stored.zip(ages).all(|(stored, age)| stored == *age);
    is_same.then_some(missing)
}

/// Appends the `total` ages in `pending`, in batches that have at most one age per name.
async fn append(
    client: &Client,
    mut pending: Pending<'_>,
    total: usize,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let mut progress = Progress::new(total as u64, "ages");
    while !pending.is_empty() {
        let batch: Vec<_> = pending.drain(..pending.len().min(OPERATIONS_MAX)).collect();
        append_first_ages(client, &batch).await?;
        progress.add(batch.len() as u64, output);
        for (name, ages) in batch.into_iter().filter(|(_, ages)| ages.len() > 1) {
            // Long lists stay at the front, so that they share batches with the short ones.
            pending.push_front((name, &ages[1..]));
        }
    }
    Ok(())
}

/// Appends the first age of each list. A transaction cannot append, so each has its own idempotency
/// key. Those are sequenced, so that a batch replaces the cached responses of the one before it.
async fn append_first_ages(client: &Client, lists: &[(&str, &[u8])]) -> Result<(), Failure> {
    let keys = Vec::from_iter(lists.iter().map(|_| SequencedKey::acquire()));
    let mut operations = Vec::new();
    for ((name, ages), key) in lists.iter().zip(&keys) {
        let append = Operation::append_age(*name, ages[0]);
        operations.push(append.idempotency_key(&to_idempotency_key(key)?));
    }
    // No operation uses the key of the request, but the client retries only with one.
    let results = client.batch(&operations, Some(&IdempotencyKey::random())).await;
    for (result, (name, _)) in results.map_err(without_idempotency_key)?.into_iter().zip(lists) {
        if let BatchOpResult::Failed { status, code, detail, retryable, outcome, .. } = result {
            let problem = Problem { detail, retryable, outcome, ..Problem::new(status, &code) };
            return Err(write_failure(name, Box::new(problem)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::missing_ages;

    #[test]
    fn appends_only_what_the_stored_list_lacks() {
        let ages = [36, 36, 7];
        for (stored, expected) in [
            (&[][..], Some(&ages[..])),
            (&[36], Some(&[36, 7])),
            (&[36, 36, 7], Some(&[])),
            (&[36, 36, 7, 99], Some(&[])),
            (&[36, 7], None),
            (&[99, 36, 36, 7], None),
        ] {
            assert_eq!(missing_ages(&ages, stored.iter().copied()), expected, "{stored:?}");
        }
    }
}
