//! Executes the operations of a batch.
//!
//! Unconditional puts and deletes that are the only operation on their key are combined into one
//! transaction, so they share a command and a revision. For any single key, the effect is the
//! same as with separate commands.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::StatusCode;
use futures_util::future::{join, join_all};
use hearthdb_api::batch::BatchOpResult;
use hearthdb_server::request::buffers::Reservation;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Expiry, IdempotencyKey, Op, TXN_OPS_MAX, Txn, TxnOp};
use hearthdb_state::command::reply::{Reply, SessionError, TxnResult};
use hearthdb_state::state::policy::Action;
use hearthdb_state::types::write_outcome::CommittedWrite;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::api::batch::results::{
    failed_result, idempotency_share_full, not_found, precondition_failed, written_result,
};
use crate::api::txn;
use crate::extract::encoding::ValueEncoding;
use crate::extract::session;
use crate::extract::write::WriteOptions;
use crate::response::content_type;

/// Maximum total size of the values that a batch reads, in bytes.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The key or age list that an operation accesses. Operations with the same target run in request
/// order.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum OpTarget {
    Key(String),
    AgeList(String),
}

impl OpTarget {
    pub(super) fn name(&self) -> &str {
        let (Self::Key(text) | Self::AgeList(text)) = self;
        text
    }
}

/// A validated operation.
#[derive(Debug)]
pub(super) struct ValidatedOp {
    pub(super) target: OpTarget,
    /// The write to perform, or `None` for a read.
    pub(super) write: Option<(Op, Option<IdempotencyKey>)>,
    /// Whether the idempotency table has no room for the write's key.
    pub(super) is_beyond_share: bool,
}

impl ValidatedOp {
    /// Converts the task to a transaction operation, unless it depends on the key's state or has an
    /// idempotency key.
    fn to_txn_op(&self) -> Option<TxnOp> {
        let Some((op, None)) = &self.write else {
            return None;
        };
        match op {
            Op::Put {
                key,
                value,
                content_type,
                expiry: expiry @ (Expiry::Never | Expiry::Ttl(_)),
                only_if,
            } if only_if.is_empty() => Some(TxnOp::Put {
                key: key.clone(),
                value: value.clone(),
                content_type: content_type.clone(),
                ttl_ms: expiry.ttl_ms(),
                session: None,
            }),
            Op::Delete { key, only_if } if only_if.is_empty() => {
                Some(TxnOp::Delete { key: key.clone() })
            }
            _ => None,
        }
    }
}

/// State shared by the operations of one batch.
pub(super) struct BatchExecutor<'a> {
    caller: &'a Caller,
    options: WriteOptions,
    encoding: ValueEncoding,
    /// The revision of a linearizable read. Every read of the batch reflects at least this.
    read_revision: OnceCell<Result<u64, Problem>>,
    /// Total size of the values read so far, in bytes.
    read_bytes: AtomicUsize,
    /// The part of `read_bytes` that was reserved in advance.
    reserved_read_bytes: usize,
    /// Memory for the response. It grows if more is read than expected.
    reservation: Mutex<Reservation>,
}

impl<'a> BatchExecutor<'a> {
    pub(super) fn new(
        caller: &'a Caller,
        options: WriteOptions,
        encoding: ValueEncoding,
        reservation: Reservation,
        reserved_read_bytes: usize,
    ) -> Self {
        Self {
            caller,
            options,
            encoding,
            read_revision: OnceCell::new(),
            read_bytes: AtomicUsize::new(0),
            reserved_read_bytes,
            reservation: Mutex::new(reservation),
        }
    }

    pub(super) fn into_reservation(self) -> Reservation {
        self.reservation.into_inner()
    }

    /// Runs all `tasks` and returns their results in request order.
    pub(super) async fn run(&self, tasks: &[ValidatedOp]) -> Vec<BatchOpResult> {
        let mut by_key = HashMap::<&OpTarget, Vec<usize>>::new();
        for (index, task) in tasks.iter().enumerate() {
            by_key.entry(&task.target).or_default().push(index);
        }
        // A chain is the sequence of operations on one key. Order the chains by their first
        // operation. A chain that is waiting does not block the others.
        let mut chains: Vec<Vec<usize>> = by_key.into_values().collect();
        chains.sort_unstable();
        let mut combinable = Vec::new();
        chains.retain(|chain| {
            let txn_op = if let [index] = chain[..] {
                tasks[index].to_txn_op().map(|txn_op| (index, txn_op))
            } else {
                None
            };
            let runs_separately = txn_op.is_none();
            combinable.extend(txn_op);
            runs_separately
        });
        let mut groups = Vec::with_capacity(combinable.len().div_ceil(TXN_OPS_MAX));
        while !combinable.is_empty() {
            let rest = combinable.split_off(combinable.len().min(TXN_OPS_MAX));
            groups.push(self.run_combined(std::mem::replace(&mut combinable, rest), tasks));
        }
        let combined = join_all(groups);
        let separate = join_all(chains.iter().map(|chain| self.run_chain(chain, tasks)));
        let (combined, separate) = join(combined, separate).await;
        let mut results: Vec<(usize, BatchOpResult)> =
            combined.into_iter().chain(separate).flatten().collect();
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Writes distinct keys in a single command.
    async fn run_combined(
        &self,
        combinable: Vec<(usize, TxnOp)>,
        tasks: &[ValidatedOp],
    ) -> Vec<(usize, BatchOpResult)> {
        let (combinable, then): (Vec<usize>, Vec<TxnOp>) = combinable.into_iter().unzip();
        let run_individually = async || {
            let chain_results = join_all(
                combinable.iter().map(|index| self.run_chain(std::slice::from_ref(index), tasks)),
            );
            chain_results.await.into_iter().flatten().collect()
        };
        if combinable.len() < 2 {
            return run_individually().await;
        }
        let txn = Op::Txn(Txn { then, ..Txn::default() });
        let problem = match self.options.submit(self.caller, &txn, None).await {
            Ok(CommittedWrite { reply: Reply::Txn(reply), revision, .. })
                if reply.results.len() == combinable.len() =>
            {
                let to_op_result = |result: &TxnResult| match result {
                    TxnResult::Put { created: true } => {
                        written_result(StatusCode::CREATED, revision)
                    }
                    TxnResult::Put { .. } | TxnResult::Deleted { existed: true } => {
                        written_result(StatusCode::OK, revision)
                    }
                    TxnResult::Deleted { existed: false } => failed_result(not_found()),
                    _ => failed_result(Problem::unexpected_response()),
                };
                return combinable
                    .iter()
                    .copied()
                    .zip(reply.results.iter().map(to_op_result))
                    .collect();
            }
            Ok(CommittedWrite { reply: Reply::SessionFailed(SessionError::NotHeld), .. }) => {
                session::lock_not_held()
            }
            Ok(_) => Problem::unexpected_response(),
            // Some of the writes may still succeed individually.
            Err(problem) if problem.code() == Code::StorageFull || problem.index.is_some() => {
                return run_individually().await;
            }
            Err(problem) => problem,
        };
        combinable.iter().map(|index| (*index, failed_result(problem.clone()))).collect()
    }

    /// Runs the operations on one key sequentially. After a retryable failure or an unknown
    /// outcome, the rest are skipped.
    async fn run_chain(
        &self,
        chain: &[usize],
        tasks: &[ValidatedOp],
    ) -> Vec<(usize, BatchOpResult)> {
        let (mut results, mut min_revision, mut is_blocked) =
            (Vec::with_capacity(chain.len()), 0, false);
        for index in chain {
            let task = &tasks[*index];
            if is_blocked {
                let detail = "skipped: an earlier operation on the same key must be retried first";
                results.push((*index, failed_result(Problem::new(Code::NoLeader, detail))));
                continue;
            }
            let result = match &task.write {
                Some(_) if task.is_beyond_share => Err(idempotency_share_full()),
                Some((op, idempotency_key)) => {
                    self.write(op, idempotency_key.as_ref(), &mut min_revision).await
                }
                None => self.read(task.target.name(), min_revision).await,
            };
            let result = result.unwrap_or_else(failed_result);
            is_blocked = result.is_inconclusive();
            results.push((*index, result));
        }
        results
    }

    /// Performs a write and raises `min_revision` to the revision that it observed or created.
    async fn write(
        &self,
        op: &Op,
        idempotency_key: Option<&IdempotencyKey>,
        min_revision: &mut u64,
    ) -> Result<BatchOpResult, Problem> {
        let CommittedWrite { reply, revision, replayed } =
            self.options.submit(self.caller, op, idempotency_key).await?;
        *min_revision = revision.max(*min_revision);
        let success = |status: StatusCode, result| {
            Ok(BatchOpResult::Written { status: status.as_u16(), revision, result, replayed })
        };
        match reply {
            Reply::Written { created: true } if !matches!(op, Op::AgeAppend { .. }) => {
                success(StatusCode::CREATED, None)
            }
            Reply::Written { .. } | Reply::Deleted { existed: true } => {
                success(StatusCode::OK, None)
            }
            Reply::Deleted { existed: false } => Err(not_found()),
            Reply::PreconditionFailed { current } => Err(precondition_failed(current)),
            Reply::Added(sum) => success(StatusCode::OK, Some(sum)),
            Reply::SessionFailed(rejection) => Err(match op {
                Op::Put { expiry: Expiry::Session(session), .. } => {
                    session::rejection_problem(*session, rejection)
                }
                _ => session::lock_not_held(),
            }),
            Reply::TxnFailed { reason, .. } => Err(txn::rejection_problem("", reason)),
            Reply::KeyReused => {
                let detail = "idempotency_key: already used for a different operation. Use a \
                    unique key for each operation";
                Err(Problem::new(Code::IdempotencyKeyReused, detail))
            }
            _ => Err(Problem::unexpected_response()),
        }
    }

    /// Reads a key at revision `min_revision` or later.
    async fn read(&self, key: &str, min_revision: u64) -> Result<BatchOpResult, Problem> {
        self.caller.store().await?.record_client_read();
        let linearize = || async { Ok(self.caller.linearizable_view().await?.revision()) };
        let revision = self.read_revision.get_or_init(linearize).await.clone()?;
        let view = self.caller.view_at_least(revision.max(min_revision)).await?;
        self.caller.authorize(Action::Read, "key", &KeyRange::single(key))?;
        let record = view.pin(key).ok_or_else(not_found)?;
        drop(view);
        let value_bytes = record.value_bytes();
        let read_bytes = self.read_bytes.fetch_add(value_bytes, Ordering::Relaxed) + value_bytes;
        if read_bytes > READ_BYTES_MAX {
            let detail = format!(
                "the values read by this batch exceed the maximum of {READ_BYTES_MAX} bytes in \
                 total. Split the batch"
            );
            return Err(Problem::new(Code::ResultTooLarge, detail));
        }
        let store = self.caller.store().await?;
        if read_bytes > self.reserved_read_bytes {
            let memory =
                self.caller.reserve(self.encoding.memory_bytes(value_bytes as u64)).await?;
            self.reservation.lock().merge(memory);
        }
        let (value, text) = self.encoding.fields(store.read_value(&record).await?);
        Ok(BatchOpResult::Read {
            status: StatusCode::OK.as_u16(),
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            content_type: content_type(&record).map(str::to_owned),
            expires_in_ms: record.expires_in_ms(store.now_ms()),
            value,
            text,
        })
    }
}
