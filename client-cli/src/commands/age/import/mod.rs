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
use hearth_client::batch::{OPERATIONS_MAX, Operation};
use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::fence::InvalidFence;
use hearth_client::kv::Consistency;
use hearth_client::locks::LockRequest;
use hearth_client::sessions::{NewSession, Session};
use serde::Serialize;

use self::rows::AgeLists;
use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::import::{
    Input, is_temporary, progress_bar, quote, repeat_advice, write_batch, write_failure,
};
use crate::support::output::Output;
use crate::support::text::format_count;

mod rows;

/// The lock that every import holds.
const LOCK: &str = "hearth-age-import";
/// Time for which a killed import keeps the lock.
const SESSION_TTL: Duration = Duration::from_secs(10);
/// Number of lists that are read concurrently.
const READS_IN_FLIGHT: usize = 32;

/// Appends the ages from a CSV file. Repeating an import adds nothing twice.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each row is a name and an age, as PostgreSQL's COPY … CSV writes them. The \
        header name,age is optional. The rows are held in memory, and nothing is written unless \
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
        let lists = Input::parse(&self.file, rows::read)?;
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
        append(client, pending, counts.added).await.inspect_err(|failure| {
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
async fn append(client: &Client, mut pending: Pending<'_>, total: usize) -> Result<(), Failure> {
    let bar = progress_bar(total as u64, "ages");
    while !pending.is_empty() {
        let batch: Vec<_> = pending.drain(..pending.len().min(OPERATIONS_MAX)).collect();
        let operations: Vec<_> =
            batch.iter().map(|(name, ages)| Operation::append_age(*name, ages[0])).collect();
        let results = write_batch(client, &operations).await?;
        for (result, (name, ages)) in results.into_iter().zip(batch) {
            result.map_err(|problem| write_failure(name, problem))?;
            if ages.len() > 1 {
                // Long lists stay at the front, so that they share batches with the short ones.
                pending.push_front((name, &ages[1..]));
            }
        }
        bar.inc(operations.len() as u64);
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
