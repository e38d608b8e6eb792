//! Commits an attempt: checks its writes, and sends them in one command with its read set.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearthdb_model::keys::QUEUE_PREFIX;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Op, Txn};
use hearthdb_state::state::policy::Action;
use hearthdb_store::backend::{Commit, CommitOutcome, Operation};

use crate::request::caller::Caller;
use crate::request::pacer::Cost;
use crate::request::problem::{Code, Outcome, Problem, check_txn_size};
use crate::transactions::attempt::LocalAttempt;
use crate::transactions::convert::{to_range, to_txn_op};
use crate::transactions::local_store::WriteKind;
use crate::transactions::read_set::{read_keys_of, to_conditions};
use crate::transactions::scheduler::Scheduler;
use crate::transactions::view::Freshness;
use crate::transactions::{catalog, headroom, once, setup};

/// A commit with more memory counts in the [backlog](crate::request::buffers).
const UNCOUNTED_BYTES_MAX: usize = 512 * 1024;
/// The memory of a read or a write in a commit, besides its data.
const STEP_BYTES: usize = 128;
/// With this ratio of their costs, a commit is a bulk request for its reads from about 1,000 on.
const READS_PER_WRITE: usize = 8;

pub(super) async fn commit(
    attempt: LocalAttempt,
    commit: Commit,
) -> Result<CommitOutcome, Problem> {
    let store = Arc::clone(&attempt.store);
    let freshness = attempt.freshness;
    match check_and_send(attempt, commit).await {
        // On a current view, the closure may write something else, or find its request applied.
        Err(problem) if freshness == Freshness::Recent && may_depend_on_stale_reads(&problem) => {
            Box::pin(async { store.current_view(&store.caller().await?).await }).await?;
            Ok(CommitOutcome::Stale)
        }
        result => result,
    }
}

/// Most refusals, such as those of a quota, precede the validation of the reads. A duplicate follows it,
/// and an outage or overload does not depend on the command.
fn may_depend_on_stale_reads(problem: &Problem) -> bool {
    problem.outcome() == Outcome::NotApplied
        && !matches!(problem.code(), Code::Duplicate | Code::NoLeader | Code::Overloaded)
}

async fn check_and_send(
    mut attempt: LocalAttempt,
    commit: Commit,
) -> Result<CommitOutcome, Problem> {
    authorize(&mut attempt.caller, &commit).await?;
    if attempt.store.is_backfill {
        let store = attempt.caller.store().await?;
        for (key, json) in puts(&commit) {
            attempt.caller.node.hosted.indexes.check_backfill_put(store, key, json)?;
        }
    } else if attempt.awaits_indexes.load(Ordering::Relaxed)
        || check_indexes(&attempt.caller, &commit).await.is_err()
    {
        // The wait may be long, so it must hold neither a view nor a slot.
        let caller = attempt.into_caller();
        setup::wait_for_indexes(&caller.node).await;
        return check_indexes(&caller, &commit).await.map(|()| CommitOutcome::Conflict);
    }
    let writes = commit.operations.iter().map(written_keys);
    if attempt.store.scheduler.must_queue(attempt.slot.as_ref(), attempt.started.elapsed(), writes)
    {
        return Ok(CommitOutcome::Busy(busy_key(&attempt.store.scheduler, &commit)));
    }
    send(attempt, commit).await
}

/// Returns a busy key that `commit` both reads and writes. Two such commits would conflict.
fn busy_key(scheduler: &Scheduler, commit: &Commit) -> Option<String> {
    let mut busy =
        commit.reads.keys.iter().map(|(key, _)| key).filter(|key| scheduler.is_busy(key));
    let first = busy.next()?;
    let mut keys = HashSet::new();
    let mut ranges = Vec::new();
    for operation in &commit.operations {
        match operation {
            Operation::Put { key, .. } | Operation::Delete { key } | Operation::Add { key, .. } => {
                _ = keys.insert(key)
            }
            Operation::DeleteRange(range) => ranges.push(range),
        }
    }
    let is_written =
        |key: &&String| keys.contains(key) || ranges.iter().any(|range| range.contains(key));
    std::iter::once(first).chain(busy).find(is_written).cloned()
}

/// Fails unless the principal may make every write. New jobs are written as the application.
async fn authorize(caller: &mut Caller, commit: &Commit) -> Result<(), Problem> {
    if caller.authorization.is_application() {
        return Ok(());
    }
    // The closure's own reads were authorized, so a refused one is that of a job's key.
    for (key, _) in commit.reads.keys.iter().filter(|(key, _)| key.starts_with(QUEUE_PREFIX)) {
        caller.is_enqueuer |=
            caller.authorize(Action::Read, "key", &KeyRange::single(key)).is_err();
    }
    for operation in &commit.operations {
        let keys = written_keys(operation);
        if let Operation::Put { key, .. } | Operation::Delete { key } = operation
            && commit.enqueued.contains(key)
        {
            caller.is_enqueuer |= caller.authorize(Action::Write, "key", &keys).is_err();
        } else {
            caller.authorize_update("key", &keys).await?;
        }
    }
    Ok(())
}

/// Fails if a row would be missing from a declared index, or escape a unique one.
async fn check_indexes(caller: &Caller, commit: &Commit) -> Result<(), Problem> {
    let store = caller.store().await?;
    puts(commit).try_for_each(|(key, json)| caller.node.hosted.indexes.check_put(store, key, json))
}

fn puts(commit: &Commit) -> impl Iterator<Item = (&str, &[u8])> {
    commit.operations.iter().filter_map(|operation| match operation {
        Operation::Put { key, value, .. } => Some((key.as_str(), &value[..])),
        _ => None,
    })
}

async fn send(attempt: LocalAttempt, commit: Commit) -> Result<CommitOutcome, Problem> {
    let (cost, bytes) = (cost(&commit), memory_bytes(&commit));
    let Commit { reads, operations, once_record, catalog, revision, .. } = commit;
    let LocalAttempt { store, caller, view, slot, permit, once_key, .. } = attempt;
    let kind = match (&once_record, operations.is_empty()) {
        (Some(_), _) => WriteKind::ExactlyOnce,
        (None, false) => WriteKind::Plain,
        (None, true) => WriteKind::Validation,
    };
    let read_keys = if slot.is_some() { read_keys_of(&reads)? } else { Vec::new() };
    let mut txn = Txn {
        conditions: to_conditions(reads, &view, slot.as_ref().map(|slot| &*slot.pending)),
        then: operations.into_iter().map(to_txn_op).collect(),
        or_else: Vec::new(),
    };
    txn.conditions.extend(catalog.as_deref().map(catalog::condition));
    if store.leaves_headroom {
        headroom::check(&caller.store().await?.quota_usage(), &view, &txn)?;
    }
    let level = view.feature_level();
    drop((view, permit));
    // Large commits take turns, and the application has already made them, so their number needs a bound.
    // Encoding one copies it.
    let _backlog = match bytes > UNCOUNTED_BYTES_MAX {
        true => {
            Some(caller.store().await?.buffers.join_backlog(caller.principal_name(), 2 * bytes)?)
        }
        false => None,
    };
    caller.pace(cost).await?;
    let in_flight = &store.scheduler.once_records;
    let _record_permit = match once_key.into_inner() {
        Some(key) => once::add_record(in_flight, &caller, &mut txn, key, once_record).await?,
        None => None,
    };
    check_txn_size(&txn, level)?;
    match store.send(caller, Op::Txn(txn), kind, slot, read_keys).await {
        Ok(written) if written.is_conflict => Ok(CommitOutcome::Conflict),
        Ok(written) => {
            if let Some(revision) = revision {
                revision.store(written.revision, Ordering::Relaxed);
            }
            Ok(CommitOutcome::Committed)
        }
        // The record keeps a repetition of the request from being applied again.
        Err(problem)
            if kind == WriteKind::ExactlyOnce && problem.code() == Code::OutcomeUnknown =>
        {
            Err(problem.with_retryable(true))
        }
        Err(problem) => Err(problem),
    }
}

fn memory_bytes(commit: &Commit) -> usize {
    let bytes = commit.operations.iter().map(|operation| match operation {
        Operation::Put { key, value, .. } => key.len() + value.len(),
        _ => 0,
    });
    bytes.sum::<usize>() + (commit.operations.len() + commit.reads.keys.len()) * STEP_BYTES
}

fn written_keys(operation: &Operation) -> KeyRange {
    match operation {
        Operation::Put { key, .. } | Operation::Delete { key } | Operation::Add { key, .. } => {
            KeyRange::single(key)
        }
        Operation::DeleteRange(range) => to_range(range),
    }
}

/// A worker's batch is never bulk for its number of rows. Ordinary writes add the jobs, so a worker
/// that gave way to them would fall behind for as long as they last.
fn cost(commit: &Commit) -> Cost {
    let is_move = |key: &String| key.starts_with(QUEUE_PREFIX) && !commit.enqueued.contains(key);
    let costs = commit.operations.iter().map(|operation| match operation {
        Operation::Put { key, value, .. } if is_move(key) => {
            Cost::of_bytes(value.len()).0.saturating_sub(1)
        }
        Operation::Delete { key } if is_move(key) => 0,
        Operation::Put { value, .. } => Cost::of_bytes(value.len()).0,
        _ => 1,
    });
    let reads = commit.reads.keys.len() + commit.reads.ranges.len();
    Cost(costs.sum()).max(Cost(reads / READS_PER_WRITE))
}

#[cfg(test)]
mod tests {
    use hearthdb_store::backend::Expiry;

    use super::*;

    #[test]
    fn claims_of_small_jobs_are_not_paced() {
        for (prefix, is_new, value_bytes, is_bulk) in [
            (QUEUE_PREFIX, false, 100, false),
            (QUEUE_PREFIX, false, 5000, true),
            (QUEUE_PREFIX, true, 100, true),
            ("rows/", false, 100, true),
        ] {
            let mut commit = Commit::default();
            for job in 0..256 {
                let (key, value) = (format!("{prefix}new/{job}"), vec![0; value_bytes].into());
                commit.enqueued.extend(is_new.then(|| key.clone()));
                commit.operations.push(Operation::Delete { key: format!("{prefix}old/{job}") });
                commit.operations.push(Operation::Put { key, value, expiry: Expiry::Never });
            }
            assert_eq!(
                cost(&commit) > Cost::ORDINARY_MAX,
                is_bulk,
                "{prefix} {is_new} {value_bytes}"
            );
        }
    }
}
