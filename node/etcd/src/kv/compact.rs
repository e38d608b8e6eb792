//! `KV.Compact`
//!
//! Its clients compact as a routine, and know nothing of holds. During one, the request therefore succeeds,
//! but only records its revision in the store. Whichever node leads when the hold ends then compacts.

use hearthdb_etcd_api::proto::{CompactionRequest, CompactionResponse};
use hearthdb_raft::WriteError;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::principal::{Principal, Submitter};
use hearthdb_state::command::reply::{Rejection, Reply};

use crate::call::Call;
use crate::error::{Error, EtcdError};

/// Maximum number of times that other requests may record their revisions first.
const DEFERRAL_ATTEMPTS_MAX: usize = 16;

/// Discards the history before a revision, at once or when its hold ends.
pub(crate) async fn compact(
    call: &Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    call.record.audit(format!("revision {}", request.revision));
    let view = call.linearizable_view().await?;
    let oldest = view.oldest_complete_revision();
    let current = view.revision();
    // A leader of release 0.7.0 does not check this.
    let is_held = view.history_hold_ms(call.store().await?.now_ms()).is_some();
    drop(view);
    let revision = match u64::try_from(request.revision) {
        Ok(revision) if revision > current => return Err(EtcdError::FutureRevision.into()),
        // No revision precedes the first.
        Ok(0 | 1) if oldest == 0 => return Ok(CompactionResponse { header: call.header(current) }),
        // etcd keeps the events at the compacted revision, and the store does not.
        Ok(revision) if revision > oldest => revision - 1,
        Ok(_) | Err(_) => return Err(EtcdError::Compacted.into()),
    };
    if !is_held {
        let written = call.write(&Op::compact(revision)).await?;
        if !matches!(written.reply, Reply::Compacted { revision: oldest } if oldest < revision) {
            // A compaction has no revision of its own for this node to wait for.
            call.linearizable_view().await?;
            return Ok(CompactionResponse { header: call.header(written.revision) });
        }
    }
    defer(call, revision).await?;
    Ok(CompactionResponse { header: call.header(current) })
}

/// Records `revision`, unless a later one is deferred already.
async fn defer(call: &Call, revision: u64) -> Result<(), Error> {
    let store = call.store().await?;
    let submitter = Submitter::Principal(Principal::Node);
    let context = WriteContext { submitter, ..WriteContext::default() };
    for _ in 0..DEFERRAL_ATTEMPTS_MAX {
        let Some(op) = call.linearizable_view().await?.defer_compaction(revision) else {
            return Ok(());
        };
        match store.write_with_context(&context, &op).await {
            Ok(written) if matches!(written.reply, Reply::PreconditionFailed { .. }) => {}
            Ok(_) => {
                tracing::info!(
                    revision,
                    "deferring a compaction until the hold of the history ends"
                );
                return Ok(());
            }
            // etcd's remedy for a full store begins with a compaction, so that must not fail.
            Err(
                error @ (WriteError::Rejected(Rejection::QuotaExceeded(_))
                | WriteError::MemoryFull { .. }
                | WriteError::LowDiskSpace { .. }),
            ) => {
                tracing::warn!(revision, %error, "leaving a held revision to the automatic compaction");
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(WriteError::Overloaded.into())
}
