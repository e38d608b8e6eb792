//! Sends writes to the leader, until their outcome is known.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hearth_raft::{CommittedWrite, IdempotencyKey, Op, Reply, TxnResult, WriteContext};
use hearth_store::backend::{SequencedKey, Write, Written};

use crate::audit;
use crate::request::caller::{Caller, Idempotency};
use crate::request::local_store::chain::SLOT_TIME_MAX;
use crate::request::local_store::convert::{to_op, to_written};
use crate::request::local_store::effect::Effect;
use crate::request::local_store::{
    HANDLER_STORE, LocalStore, WriteCounts, should_retry, wait_for_indexes,
};
use crate::request::pacer::Cost;
use crate::request::problem::{Code, Outcome, Problem};

impl LocalStore {
    pub(super) async fn write(&self, write: Write) -> Result<Written, Problem> {
        let (caller, effect) = (self.caller().await?, Effect::from(&write));
        // As in the HTTP API, a write needs both permissions, because its result reveals data.
        caller.authorize_update("key", &effect.range).await?;
        if let Write::Put { key, value, .. } = &write {
            let store = caller.store().await?;
            if caller.node.indexes.check_put(store, key, value).is_err() {
                wait_for_indexes(&caller.node).await;
                caller.node.indexes.check_put(store, key, value)?;
            }
            caller.pace(Cost::of_bytes(value.len())).await?;
        }
        let (node, mut slot) = (&caller.node, None);
        // A stream of such writes would otherwise starve the transactions that read the key.
        if node.contention.is_busy(&effect.range) {
            slot = Box::pin(node.chain.join(node, Instant::now(), SLOT_TIME_MAX)).await?;
        }
        let send = self.send(caller, to_op(write));
        self.count_write(|it| &it.other, async {
            match slot {
                Some(slot) => slot.submit(Vec::new(), vec![effect], send).await,
                None => send.await,
            }
        })
        .await
    }

    /// Runs `write`, and counts it for [`LocalStore::has_written`] unless it has had no effect.
    pub(super) async fn count_write(
        &self,
        counter: fn(&WriteCounts) -> &AtomicUsize,
        write: impl Future<Output = Result<Written, Problem>>,
    ) -> Result<Written, Problem> {
        // Counted first, because the handler may drop this future, or fail while it is pending.
        let handler = HANDLER_STORE.try_with(Arc::clone).ok();
        let writes = counter(&handler.as_deref().or(self.parent.as_deref()).unwrap_or(self).writes);
        writes.fetch_add(1, Ordering::Relaxed);
        let result = write.await;
        if result.as_ref().map_or_else(
            |problem| problem.outcome() == Outcome::NotApplied,
            |written| written.is_conflict,
        ) {
            writes.fetch_sub(1, Ordering::Relaxed);
        }
        result
    }

    /// Applies `op` once, under this store's fence.
    pub(super) fn send(
        &self,
        caller: Caller,
        op: Op,
    ) -> BoxFuture<'static, Result<Written, Problem>> {
        let fences = Vec::from_iter(self.fence.clone());
        let mut context = WriteContext { fences, are_fences_implicit: true, ..Default::default() };
        Box::pin(async move {
            let written = write_in_sequence(&caller, &op, &mut context).await;
            audit_range_deletes(&caller, &op, &written);
            let written = written?;
            to_written(written.reply, written.revision)
        })
    }
}

/// Audits a transaction whose range deletes have removed keys, or may have.
fn audit_range_deletes(caller: &Caller, op: &Op, written: &Result<CommittedWrite, Problem>) {
    let Op::Txn(txn) = op else { return };
    let has_deleted = |it: &TxnResult| matches!(it, TxnResult::RangeDeleted { keys: 1.., .. });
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
    context: &mut WriteContext,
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
    context: &mut WriteContext,
    key: Option<&str>,
) -> Result<CommittedWrite, Problem> {
    let key = key.map(str::parse::<IdempotencyKey>).transpose();
    let key = key.map_err(|reason| Problem::new(Code::InvalidRequest, reason))?;
    let sent_at = Instant::now();
    let idempotency = key.as_ref().map(|key| Idempotency { key, age: Duration::ZERO, sent_at });
    let mut is_unknown = false;
    loop {
        match caller.write(op, context, idempotency).await {
            Err(problem) if should_retry(&caller.node, &problem).await => {
                is_unknown |= problem.outcome() == Outcome::Unknown;
            }
            Err(problem) if is_unknown => return Err(problem.with_unknown_outcome()),
            result => return result,
        }
    }
}
