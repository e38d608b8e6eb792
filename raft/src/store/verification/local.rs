//! The local part of a hash check, regardless of which node coordinates it.

use hearthdb_storage::hash_check::{HashStatus, StateDigest};
use hearthdb_storage::quarantine::Divergence;

use crate::consensus::state_machine::StateHandle;
use crate::transport::rpc::message::StateHashV1;

/// Returns this node's state hash, or its progress, for the hash-check entry at `index`.
pub(crate) fn state_hash(state: &StateHandle, index: u64) -> StateHashV1 {
    if let Some(cause) = state.quarantine().cause() {
        return StateHashV1::Quarantined(cause.to_string());
    }
    // Read the applied index first: a hash check is registered before its index is published as
    // applied.
    let applied = state.applied_index();
    match state.hash_checks().status_at(index) {
        Some(HashStatus::Done(digest)) => StateHashV1::Hashed(digest.into()),
        Some(HashStatus::InProgress) => StateHashV1::Hashing,
        Some(HashStatus::Failed(reason)) => StateHashV1::Failed(reason),
        None if applied < index => StateHashV1::Behind { applied },
        None => StateHashV1::Missed,
    }
}

/// Quarantines this node if its state at the hash-check entry `index` differs from the
/// majority's digest, `majority_digest`.
///
/// # Errors
/// Fails if the digests are equal, or if this node has no digest for `index`.
pub(crate) fn quarantine_if_diverged(
    state: &StateHandle,
    index: u64,
    majority_digest: StateDigest,
) -> Result<(), String> {
    match state.hash_checks().status_at(index) {
        Some(HashStatus::Done(own)) if own != majority_digest => {
            // If the contents match, then the incrementally maintained hash is what differs.
            let own = if own.recomputed == majority_digest.recomputed {
                own.incremental
            } else {
                own.recomputed
            };
            let divergence = Divergence::State {
                index,
                local_hash: own,
                majority_hash: majority_digest.recomputed,
            };
            state.quarantine().enter(divergence);
            Ok(())
        }
        known => {
            Err(format!("no mismatch with {majority_digest:?} at log index {index}: {known:?}"))
        }
    }
}
