//! The conditional writes of a revert.
//!
//! A transaction is one command, whereas a batch needs a command for each conditional write. Keys
//! are therefore sent as a transaction first, and as a batch only if that is refused.

use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use hearth_client::batch::Operation;
use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::Condition;
use hearth_client::txn::{self, Op, Txn};

use super::plan::{Plan, State};
use super::unique;
use crate::commands::kv::export_format::Line;
use crate::support::failure::Failure;
use crate::support::import::{progress_bar, without_idempotency_key, write_batch, write_failure};
use crate::support::output::Output;

/// Maximum number of requests in flight. They share one sync of the file.
const REQUESTS_MAX: usize = 4;
/// Interval of the lines that replace the progress bar without a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The errors of a transaction that may not apply to all of its keys.
const REFUSALS: [Code; 4] =
    [Code::Duplicate, Code::InvalidBody, Code::BodyTooLarge, Code::ResultTooLarge];

/// Indexes of entries, and their new states.
type States = Vec<(usize, State)>;

/// Writes the unfinished keys of a saved plan.
pub(super) async fn apply(
    plan: &mut Plan,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let indexes = plan.unfinished();
    let bar = progress_bar(indexes.len() as u64, "keys");
    let (mut rest, mut reported) = (&indexes[..], Instant::now());
    while !rest.is_empty() {
        let mut chunks = Vec::new();
        while !rest.is_empty() && chunks.len() < REQUESTS_MAX {
            chunks.extend(rest.split_off(..plan.count_fitting(rest)));
        }
        plan.mark_sent(chunks.concat())?;
        let requests = chunks.iter().map(async |chunk| {
            let writes = Writes::load(plan, chunk)?;
            match writes.send_together(client).await? {
                Some(states) => Ok(states),
                None => writes.send_separately(client).await,
            }
        });
        for states in join_all(requests).await {
            plan.set_states(&states?)?;
        }
        bar.set_position((indexes.len() - rest.len()) as u64);
        if bar.is_hidden() && reported.elapsed() >= PROGRESS_INTERVAL {
            output.note(&format!("{} of {} keys", bar.position(), indexes.len()));
            reported = Instant::now();
        }
    }
    drop(bar);
    retry_duplicates(plan, client).await
}

/// Writes the rows whose unique values were still held by other rows of the plan. Halves the groups
/// until they fit into a transaction and it succeeds.
async fn retry_duplicates(plan: &mut Plan, client: &Client) -> Result<(), Failure> {
    let duplicates = plan.select(|state| state == State::Duplicate);
    if duplicates.is_empty() {
        return Ok(());
    }
    let bar = progress_bar(duplicates.len() as u64, "rows with unique values");
    let groups = unique::order(plan, &duplicates, &client.indexes().await?)?;
    let mut stack = vec![&groups[..]];
    while let Some(groups) = stack.pop() {
        let indexes = groups.concat();
        if plan.count_fitting(&indexes) == indexes.len() {
            let writes = Writes::load(plan, &indexes)?;
            plan.mark_sent(indexes.clone())?;
            let mut states = writes.send_together(client).await?;
            if states.is_none() && groups.len() == 1 {
                states = Some(writes.send_separately(client).await?);
            }
            if let Some(states) = states {
                plan.set_states(&states)?;
                bar.inc(indexes.len() as u64);
                continue;
            }
        }
        if groups.len() > 1 {
            let (first, second) = groups.split_at(groups.len() / 2);
            stack.extend([second, first]);
        }
    }
    Ok(())
}

/// The writes of one request.
#[derive(Default)]
struct Writes {
    /// One condition and one operation for each of `indexes`.
    txn: Txn,
    indexes: Vec<usize>,
    /// The entries whose TTL has passed since the plan was made.
    expired: States,
}

impl Writes {
    fn load(plan: &Plan, indexes: &[usize]) -> Result<Self, Failure> {
        let (mut writes, now) = (Self::default(), SystemTime::now());
        for (&index, entry) in indexes.iter().zip(plan.entries(indexes)?) {
            let key = entry.key.clone();
            writes.txn.then.push(match entry.target {
                None => Op::Delete { key },
                Some(line) => {
                    let put = Line { key: Some(key), ..line }.into_entry();
                    let put = put.map_err(|error| Failure::file("read", &plan.path, error))?;
                    let ttl = put.expires_at.map(|at| at.duration_since(now).unwrap_or_default());
                    if ttl == Some(Duration::ZERO) {
                        writes.expired.push((index, State::Expired));
                        continue;
                    }
                    Op::put(put.key, put.value.into(), put.content_type, ttl, None)
                }
            });
            writes.txn.conditions.push(txn::Condition {
                key: entry.key,
                revision: entry.current.is_some().then_some(entry.revision),
                exists: entry.current.is_none().then_some(false),
                ..txn::Condition::default()
            });
            writes.indexes.push(index);
        }
        Ok(writes)
    }

    /// Applies all writes, or returns `None` and applies none.
    async fn send_together(&self, client: &Client) -> Result<Option<States>, Failure> {
        let mut states = self.expired.clone();
        if self.indexes.is_empty() {
            return Ok(Some(states));
        }
        match client.txn(&self.txn, Some(&IdempotencyKey::random())).await {
            Ok(result) => {
                let done = State::Done(result.revision);
                states.extend(self.indexes.iter().map(|index| (*index, done)));
                Ok(result.succeeded.then_some(states))
            }
            Err(error) if REFUSALS.iter().any(|code| error.has_code(*code)) => Ok(None),
            Err(error) => Err(without_idempotency_key(error)),
        }
    }

    async fn send_separately(self, client: &Client) -> Result<States, Failure> {
        let Txn { conditions, then, .. } = self.txn;
        let operations = then.into_iter().zip(&conditions).map(|(op, condition)| {
            Operation::from(op)
                .only_if(condition.revision.map_or(Condition::Absent, Condition::Revision))
        });
        let results = write_batch(client, &Vec::from_iter(operations)).await?;
        let mut states = self.expired;
        for ((index, result), condition) in self.indexes.into_iter().zip(results).zip(conditions) {
            let state = match result {
                Ok(revision) => State::Done(revision),
                Err(problem) if problem.has_code(Code::PreconditionFailed) => State::Kept,
                Err(problem) if problem.has_code(Code::KeyNotFound) => State::Kept,
                Err(problem) if problem.has_code(Code::Duplicate) => State::Duplicate,
                Err(problem) if problem.has_code(Code::InvalidBody) => State::Invalid,
                Err(problem) => return Err(write_failure(&condition.key, problem)),
            };
            states.push((index, state));
        }
        Ok(states)
    }
}
