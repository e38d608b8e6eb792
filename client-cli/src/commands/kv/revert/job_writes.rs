//! Cancels and restores the jobs of a revert, each with one conditional write.

use futures_util::future::{join_all, try_join_all};
use hearth_client::client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::Consistency;
use hearth_client::txn::{Condition, Op, Txn};
use hearthdb_store::queue::layout::{JobLocation, JobRow, JobState, RELEASED_DUE_MS};

use super::job_history::{Row, follow};
use super::jobs::{Job, Location, Removal, Verdict};
use super::plan::Plan;
use crate::support::failure::Failure;
use crate::support::import::without_idempotency_key;
use crate::support::next_command::next_command;

/// Number of jobs that are changed concurrently, after one sync of the file.
const CONCURRENCY: usize = 16;
/// Maximum number of times that the jobs may have moved before they could be cancelled.
const ROUNDS_MAX: usize = 50;
const JSON: &str = "application/json";

/// The result of reading a job's last known location.
enum Found {
    /// The JSON of its row, and the transaction that deletes that.
    Job(String, Txn),
    /// A job that has replaced it.
    Successor,
    Nothing,
}

/// Deletes the unwanted jobs. One that is running then commits no further page of a `for_each` or
/// `delete`, nor its `Job::transact`, and is not retried.
pub(super) async fn cancel(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    for _ in 0..ROUNDS_MAX {
        follow(plan, client).await?;
        let mut unwanted = Vec::new();
        for (index, verdict) in plan.job_verdicts().into_iter().enumerate() {
            if let Verdict::Unwanted(revision) = verdict
                && let Some(location) = plan.jobs.all[index].location
            {
                unwanted.push((index, revision, location));
            }
        }
        if unwanted.is_empty() {
            return plan.file.flush();
        }
        // The running jobs are doing their harm right now.
        unwanted.sort_by_key(|(_, _, location)| location.0.state != JobState::Running);
        for jobs in unwanted.chunks(CONCURRENCY) {
            cancel_concurrently(plan, jobs, client).await?;
        }
    }
    Err(Failure::Failed(format!(
        "the jobs have moved {ROUNDS_MAX} times before they could be cancelled. Run `{}` first",
        next_command("hearth queue pause", &[], "--all")
    )))
}

/// Deletes those of `jobs` that have not moved. Each has its index, its cause and its location.
async fn cancel_concurrently(
    plan: &mut Plan,
    jobs: &[(usize, u64, Location)],
    client: &Client,
) -> Result<(), Failure> {
    let reads = jobs.iter().map(|(index, _, at)| find(&plan.jobs.all[*index], at.0, client));
    let all_found = try_join_all(reads).await?;
    let mut deletions = Vec::new();
    for (&(index, revision, location), found) in jobs.iter().zip(all_found) {
        match found {
            Found::Job(json, txn) => {
                plan.save_job_row(index, location, json)?;
                plan.jobs.edit(index).cancelled_for = Some(revision);
                deletions.push((index, txn));
            }
            Found::Successor => {
                let job = plan.jobs.edit(index);
                job.location = None;
                job.removal = Some(Removal::Deleted);
            }
            Found::Nothing => {}
        }
    }
    send(plan, deletions, client, |job, is_applied| {
        if is_applied {
            job.location = None;
            job.removal = Some(Removal::Deleted);
        } else {
            job.cancelled_for = None;
        }
    })
    .await
}

async fn find(job: &Job, location: JobLocation, client: &Client) -> Result<Found, Failure> {
    let key = job.queue().job(location);
    let Some(value) = client.kv_get(&key, Consistency::Linearizable).await? else {
        return Ok(Found::Nothing);
    };
    let Some(row) = Row::parse(&key, &value.bytes).filter(|row| row.identity == job.identity)
    else {
        return Ok(Found::Successor);
    };
    let mut txn = Txn::default();
    let mut delete = |key: String, revision: Option<u64>| {
        let exists = revision.is_none().then_some(true);
        txn.conditions.push(Condition {
            key: key.clone(),
            revision,
            exists,
            ..Condition::default()
        });
        txn.then.push(Op::Delete { key });
    };
    // A running job rewrites its row with each page, and nothing replaces it in place.
    delete(key, (location.state != JobState::Running).then_some(value.revision));
    if let Some(key) = row.key.map(|key| job.queue().latest(&key))
        && let Some(latest) = client.kv_get(&key, Consistency::Linearizable).await?
        && let Ok(text) = serde_json::from_slice::<String>(&latest.bytes)
        && JobLocation::parse(&text).is_some_and(|latest| latest.id == location.id)
    {
        delete(key, Some(latest.revision));
    }
    Ok(Found::Job(String::from_utf8_lossy(&value.bytes).into_owned(), txn))
}

/// Returns jobs to their queues, except those whose keys other jobs have taken.
pub(super) async fn restore(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    follow(plan, client).await?;
    plan.file.flush()?;
    let verdicts = plan.job_verdicts().into_iter().enumerate();
    let wanted = Vec::from_iter(verdicts.filter_map(|(index, verdict)| match verdict {
        Verdict::Restore(revision) => Some((index, Some(revision))),
        Verdict::PutBack => Some((index, None)),
        Verdict::Unwanted(_) | Verdict::Leave => None,
    }));
    for jobs in wanted.chunks(CONCURRENCY) {
        let mut insertions = Vec::new();
        for &(index, revision) in jobs {
            let Some(row) = plan.jobs.all[index].row.clone() else { continue };
            let json = plan.job_row(&row)?;
            let job = plan.jobs.edit(index);
            job.restored_for = revision;
            job.has_started &= revision.is_none();
            insertions.push((index, insertion(job, place_to_return(row.location), json)?));
        }
        send(plan, insertions, client, |job, is_applied| {
            let row = job.row.take();
            job.cancelled_for = None;
            if is_applied {
                job.location = row.map(|row| Location(place_to_return(row.location)));
                job.removal = None;
            } else {
                job.restored_for = None;
            }
        })
        .await?;
    }
    Ok(())
}

/// A job that was running has lost its claim, and so starts again as if its node had stopped.
fn place_to_return(Location(location): Location) -> JobLocation {
    match location.state {
        JobState::Running => JobLocation::waiting(RELEASED_DUE_MS, location.id),
        _ => location,
    }
}

/// Returns the transaction that puts the row `json` at `location`, and lets its key name it.
fn insertion(job: &Job, location: JobLocation, json: String) -> Result<Txn, Failure> {
    let mut txn = Txn::default();
    let mut insert = |key: String, json: String| {
        let exists = Some(false);
        txn.conditions.push(Condition { key: key.clone(), exists, ..Condition::default() });
        txn.then.push(Op::put(key, json.into(), Some(JSON.to_owned()), None, None));
    };
    if let Some(key) = JobRow::decode(json.as_bytes())?.key {
        insert(job.queue().latest(&key), format!(r#""{location}""#));
    }
    insert(job.queue().job(location), json);
    Ok(txn)
}

/// Saves the jobs, sends a transaction for each index, and tells `finish` whether that was applied.
async fn send(
    plan: &mut Plan,
    txns: Vec<(usize, Txn)>,
    client: &Client,
    finish: impl Fn(&mut Job, bool),
) -> Result<(), Failure> {
    plan.record_jobs()?;
    plan.file.sync()?;
    let writes = txns
        .iter()
        .map(|(_, txn)| async move { client.txn(txn, Some(&IdempotencyKey::random())).await });
    let results = join_all(writes).await;
    let mut failure = None;
    for ((index, _), result) in txns.iter().zip(results) {
        match result {
            Ok(result) => finish(plan.jobs.edit(*index), result.succeeded),
            // A resumption finds out whether it was applied.
            Err(error) => failure = Some(without_idempotency_key(error)),
        }
    }
    plan.record_jobs()?;
    plan.file.flush()?;
    failure.map_or(Ok(()), Err)
}
