//! Carries out the operations of a batch.
//!
//! What stands alone and depends on nothing goes together, as one transaction of puts and deletes: one entry of the log,
//! with one revision. Whoever looks at a key sees the same as when each has its own.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use axum::http::StatusCode;
use futures_util::future::{join, join_all};
use hearth_raft::{IdempotencyKey, Op, Reply, SessionRefusal, TXN_OPS_MAX, Txn, TxnOp, TxnResult, Written};
use tokio::sync::OnceCell;

use crate::http::answer::Base64;
use crate::http::api::batch::results::{Done, failed, not_found, precondition_failed};
use crate::http::api::txn;
use crate::http::app::buffers::Reservation;
use crate::http::problem::{Code, Outcome, Problem};
use crate::http::request::caller::Caller;
use crate::http::request::session;
use crate::http::request::write::WriteOptions;

/// Bytes of all values that are read.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;

/// What an operation is about: operations on the same are done in their order.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum On {
    Key(String),
    Ages(String),
}

impl On {
    pub(super) fn text(&self) -> &str {
        let (Self::Key(text) | Self::Ages(text)) = self;
        text
    }
}

/// An operation that is valid.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) on: On,
    /// `None`: the key is read.
    pub(super) write: Option<(Op, Option<IdempotencyKey>)>,
}

impl Task {
    /// The same as a part of a transaction, unless it depends on what the key has, or has to be known again.
    fn as_part(&self) -> Option<TxnOp> {
        let Some((op, None)) = &self.write else { return None };
        let (key, value, content_type, ttl_ms) = match op {
            Op::Put { key, value, content_type } => (key, value, content_type, None),
            Op::PutWith { key, value, content_type, ttl_ms, only_if } if only_if.is_empty() => {
                (key, value, content_type, *ttl_ms)
            }
            Op::Delete { key } => return Some(TxnOp::Delete { key: key.to_string() }),
            _ => return None,
        };
        let (key, value, content_type) = (key.to_string(), value.clone(), content_type.clone());
        Some(TxnOp::Put { key, value, content_type, ttl_ms, session: None })
    }
}

/// What the operations of one request share.
pub(super) struct Work<'a> {
    caller: &'a Caller,
    options: WriteOptions,
    /// The revision of a linearizable read. Every read of the batch reflects at least this.
    read_revision: OnceCell<Result<u64, Problem>>,
    /// Bytes of all values that were read.
    read_bytes: AtomicUsize,
    /// The part of `read_bytes` that was reserved in advance.
    reserved_read_bytes: usize,
    /// Memory for the response. It grows if more is read than expected.
    reservation: Mutex<Reservation>,
}

impl<'a> Work<'a> {
    pub(super) fn new(
        caller: &'a Caller,
        options: WriteOptions,
        reservation: Reservation,
        reserved_read_bytes: usize,
    ) -> Self {
        Self {
            caller,
            options,
            read_revision: OnceCell::new(),
            read_bytes: AtomicUsize::new(0),
            reserved_read_bytes,
            reservation: Mutex::new(reservation),
        }
    }

    pub(super) fn into_reservation(self) -> Reservation {
        self.reservation.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does all of them, and says what became of each, in their order.
    pub(super) async fn all(&self, tasks: &[Task]) -> Vec<Done> {
        let mut by_key = HashMap::<&On, Vec<usize>>::new();
        for (at, task) in tasks.iter().enumerate() {
            by_key.entry(&task.on).or_default().push(at);
        }
        // In the order of the first operation of each: those of one key that wait do not hold up the others.
        let mut chains: Vec<Vec<usize>> = by_key.into_values().collect();
        chains.sort_unstable();
        let mut plain = Vec::new();
        chains.retain(|chain| {
            let part = if let [at] = chain[..] { tasks[at].as_part().map(|part| (at, part)) } else { None };
            let is_alone = part.is_none();
            plain.extend(part);
            is_alone
        });
        let mut groups = Vec::with_capacity(plain.len().div_ceil(TXN_OPS_MAX));
        while !plain.is_empty() {
            let rest = plain.split_off(plain.len().min(TXN_OPS_MAX));
            groups.push(self.together(std::mem::replace(&mut plain, rest), tasks));
        }
        let together = join_all(groups);
        let alone = join_all(chains.iter().map(|chain| self.chain(chain, tasks)));
        let (together, alone) = join(together, alone).await;
        let mut done: Vec<(usize, Done)> = together.into_iter().chain(alone).flatten().collect();
        done.sort_unstable_by_key(|(at, _)| *at);
        done.into_iter().map(|(_, done)| done).collect()
    }

    /// Writes different keys by one entry of the log.
    async fn together(&self, plain: Vec<(usize, TxnOp)>, tasks: &[Task]) -> Vec<(usize, Done)> {
        let (plain, then): (Vec<usize>, Vec<TxnOp>) = plain.into_iter().unzip();
        let one_by_one = async || {
            let each = join_all(plain.iter().map(|at| self.chain(std::slice::from_ref(at), tasks)));
            each.await.into_iter().flatten().collect()
        };
        if plain.len() < 2 {
            return one_by_one().await;
        }
        let txn = Op::Txn(Txn { then, ..Txn::default() });
        let problem = match self.options.submit(self.caller, &txn, None).await {
            Ok(Written { reply: Reply::Txn(reply), revision, .. }) if reply.results.len() == plain.len() => {
                let done = |result: &TxnResult| match result {
                    TxnResult::Put { created: true } => Done::written(StatusCode::CREATED, revision),
                    TxnResult::Put { .. } | TxnResult::Deleted { existed: true } => {
                        Done::written(StatusCode::OK, revision)
                    }
                    TxnResult::Deleted { existed: false } => failed(not_found()),
                    TxnResult::Got(_) | TxnResult::Added(_) => failed(Problem::unexpected()),
                };
                return plain.iter().copied().zip(reply.results.iter().map(done)).collect();
            }
            Ok(Written { reply: Reply::SessionRefused(SessionRefusal::NotHeld), .. }) => session::not_held(),
            Ok(_) => Problem::unexpected(),
            // There may be room for some of them.
            Err(problem) if problem.code() == Code::StorageFull => return one_by_one().await,
            Err(problem) => problem,
        };
        plain.iter().map(|at| (*at, failed(problem.clone()))).collect()
    }

    /// Operations on one key, one after the other. Behind one that may still succeed, or may have, none is tried.
    async fn chain(&self, chain: &[usize], tasks: &[Task]) -> Vec<(usize, Done)> {
        let (mut done, mut seen, mut stuck) = (Vec::with_capacity(chain.len()), 0, false);
        for at in chain {
            let task = &tasks[*at];
            if stuck {
                let detail = "not tried: an operation before it on the same key has to be repeated first";
                done.push((*at, failed(Problem::new(Code::NoLeader, detail))));
                continue;
            }
            let result = match &task.write {
                Some((op, key)) => self.write(op, key.as_ref(), &mut seen).await,
                None => self.read(task.on.text(), seen).await,
            };
            let result = result.unwrap_or_else(failed);
            stuck = matches!(result, Done::Failed { retryable, outcome, .. } if retryable || matches!(outcome, Outcome::Unknown));
            done.push((*at, result));
        }
        done
    }

    /// Writes, also when that turns out to change nothing: `seen` is the revision at which it was found out.
    async fn write(&self, op: &Op, key: Option<&IdempotencyKey>, seen: &mut u64) -> Result<Done, Problem> {
        let Written { reply, revision, replayed } = self.options.submit(self.caller, op, key).await?;
        *seen = revision.max(*seen);
        let done = |status: StatusCode, result| {
            Ok(Done::Written { status: status.as_u16(), revision, result, replayed })
        };
        match reply {
            Reply::Written { created: true } if !matches!(op, Op::AgeAppend { .. }) => {
                done(StatusCode::CREATED, None)
            }
            Reply::Written { .. } | Reply::Deleted { existed: true } => done(StatusCode::OK, None),
            Reply::Deleted { existed: false } => Err(not_found()),
            Reply::PreconditionFailed { current } => Err(precondition_failed(current)),
            Reply::Added(sum) => done(StatusCode::OK, Some(sum)),
            Reply::SessionRefused(refusal) => Err(match op {
                Op::PutInSession { session, .. } => session::refusal(*session, refusal),
                _ => session::not_held(),
            }),
            Reply::TxnRefused { reason, .. } => Err(txn::refusal("", reason)),
            Reply::KeyReused => {
                let detail =
                    "idempotency_key: it was used for another operation; each needs a key of its own";
                Err(Problem::new(Code::IdempotencyKeyReused, detail))
            }
            _ => Err(Problem::unexpected()),
        }
    }

    /// Reads a key as it is at revision `seen` or behind it.
    async fn read(&self, key: &str, seen: u64) -> Result<Done, Problem> {
        let linearize = || async { Ok(self.caller.linearizable_view().await?.revision()) };
        let revision = self.read_revision.get_or_init(linearize).await.clone()?;
        let record =
            self.caller.view_from(revision.max(seen)).await?.keys.get(key).cloned().ok_or_else(not_found)?;
        let value = record.to_value();
        let read_bytes = self.read_bytes.fetch_add(value.len(), Ordering::Relaxed) + value.len();
        if read_bytes > READ_BYTES_MAX {
            let detail = format!("the values that are read have more than {READ_BYTES_MAX} bytes together");
            return Err(Problem::new(Code::ResultTooLarge, detail));
        }
        let store = self.caller.store().await?;
        if read_bytes > self.reserved_read_bytes {
            let memory = store
                .buffers
                .reserve_read(self.caller.name(), txn::read_memory_bytes(value.len() as u64))
                .await?;
            self.reservation.lock().unwrap_or_else(PoisonError::into_inner).merge(memory);
        }
        Ok(Done::Read {
            status: StatusCode::OK.as_u16(),
            revision: record.revision,
            created_revision: record.created_revision,
            content_type: Some(record.content_type.to_string()).filter(|given| !given.is_empty()),
            expires_in_ms: record.expires_in_ms(store.now_ms()),
            value: Base64(value),
        })
    }
}
