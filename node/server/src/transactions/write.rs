//! Sends writes, each with an idempotency key, so that `RaftStore` can repeat them after a failover.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{IdempotencyKey, Op};
use hearthdb_state::command::reply::{Reply, TxnResult};
use hearthdb_state::types::write_outcome::CommittedWrite;
use hearthdb_store::backend::{SequencedKey, Write, Written};

use crate::audit;
use crate::request::caller::{Caller, Idempotency};
use crate::request::pacer::Cost;
use crate::request::problem::{Code, Outcome, Problem};
use crate::transactions::convert::{to_op, to_written};
use crate::transactions::local_store::{LocalStore, WriteKind};
use crate::transactions::position::Position;
use crate::transactions::scheduler::round::Slot;
use crate::transactions::setup;

impl LocalStore {
    /// Applies a write that is not part of a transaction.
    pub(super) async fn write(&self, write: Write) -> Result<Written, Problem> {
        let caller = self.caller().await?;
        let node = &caller.node;
        let (Write::Put { key, .. }
        | Write::Overwrite { key, .. }
        | Write::Delete { key, .. }
        | Write::Add { key, .. }) = &write;
        // As in the HTTP API, a write needs both permissions, because its result reveals data.
        caller.authorize_update("key", &KeyRange::single(key)).await?;
        if let Write::Put { value, .. } | Write::Overwrite { value, .. } = &write {
            let store = caller.store().await?;
            if node.hosted.indexes.check_put(store, key, value).is_err() {
                setup::wait_for_indexes(node).await;
                node.hosted.indexes.check_put(store, key, value)?;
            }
            caller.pace(Cost::of_bytes(value.len())).await?;
        }
        let op = to_op(write);
        let slot =
            setup::retry_during_setup(node, || self.scheduler.schedule_write(node, &op)).await?;
        self.send(caller, op, WriteKind::Plain, slot, Vec::new()).await
    }

    /// Applies `op` once, under this store's fence. With a `slot`, it is sent with that round, and
    /// `read_keys` are the keys that its conditions depend on.
    pub(super) async fn send(
        &self,
        caller: Caller,
        op: Op,
        kind: WriteKind,
        slot: Option<Slot>,
        read_keys: Vec<KeyRange>,
    ) -> Result<Written, Problem> {
        let fences = Vec::from_iter(self.fence.clone());
        let context = WriteContext { fences, are_fences_implicit: true, ..Default::default() };
        let op = Arc::new(op);
        let scheduler = Arc::clone(&self.scheduler);
        let position = self.position();
        let sent_op = Arc::clone(&op);
        let send = Box::pin(async move {
            let written = write_in_sequence(&caller, &sent_op, &context).await;
            audit_range_deletes(&caller, &sent_op, &written);
            if let Some(position) = position {
                advance(&position, &caller, &written).await;
            }
            let written = written?;
            scheduler.record_write(written.revision);
            to_written(written.reply, written.revision)
        });
        let write = async {
            match slot {
                Some(slot) => slot.submit(op, read_keys, send).await,
                None => send.await,
            }
        };
        self.count_write(kind, write).await
    }
}

/// Even a write that is refused shows its client something of the state.
async fn advance(position: &Position, caller: &Caller, written: &Result<CommittedWrite, Problem>) {
    match written {
        Ok(written) => position.record_write(written.revision),
        // This refusal has no revision. Without a leader, it is still the better error to return.
        Err(problem) if problem.code() == Code::Duplicate => {
            if let Ok(view) = Box::pin(caller.linearizable_view()).await {
                position.record_write(view.revision());
            }
        }
        Err(_) => {}
    }
}

/// Audits a transaction whose range deletes have removed keys, or may have.
fn audit_range_deletes(caller: &Caller, op: &Op, written: &Result<CommittedWrite, Problem>) {
    let Op::Txn(txn) = op else { return };
    let has_deleted =
        |result: &TxnResult| matches!(result, TxnResult::RangeDeleted { keys: 1.., .. });
    let revision = match written {
        Ok(CommittedWrite { reply: Reply::Txn(reply), revision, .. })
            if reply.results.iter().any(has_deleted) =>
        {
            Some(*revision)
        }
        Err(problem) if problem.outcome() == Outcome::Unknown => None,
        _ => return,
    };
    if let Some(ranges) = audit::deleted_ranges(&txn.then) {
        audit::record_range_delete(caller.principal_name(), &ranges, revision);
    }
}

/// Writes with a key of its own. If the idempotency table has no room for one, it is better to risk
/// an unknown outcome than to refuse the write.
async fn write_in_sequence(
    caller: &Caller,
    op: &Op,
    context: &WriteContext,
) -> Result<CommittedWrite, Problem> {
    let key = SequencedKey::acquire();
    match write_with_key(caller, op, context, Some(key.as_str())).await {
        // The application's retry would have another key.
        Err(problem) if problem.outcome() == Outcome::Unknown => Err(problem.with_retryable(false)),
        Err(problem) if problem.code() == Code::IdempotencyFull => {
            write_with_key(caller, op, context, None).await
        }
        result => result,
    }
}

async fn write_with_key(
    caller: &Caller,
    op: &Op,
    context: &WriteContext,
    key: Option<&str>,
) -> Result<CommittedWrite, Problem> {
    let key = key.map(str::parse::<IdempotencyKey>).transpose();
    let key = key.map_err(|reason| Problem::new(Code::InvalidRequest, reason))?;
    let sent_at = Instant::now();
    let idempotency = key.as_ref().map(|key| Idempotency { key, age: Duration::ZERO, sent_at });
    let write = || async move { caller.write(op, &mut context.clone(), idempotency).await };
    setup::retry_during_setup(&caller.node, write).await
}
