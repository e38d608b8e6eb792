//! Idempotent writes, which are applied once no matter how often they are sent.

use std::time::Duration;

use hearthdb_state::command::Command;
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::{IdempotencyKey, Op};
use hearthdb_state::types::write_outcome::CommittedWrite;

use crate::consensus::idempotency_quota::IdempotencyLimits;
use crate::store::RaftStore;
use crate::store::api::write::Delivery;
use crate::store::errors::WriteError;

impl RaftStore {
    /// Returns the positions of those of a batch's `keys` that must be refused, because batches may
    /// fill only half of the idempotency table.
    pub fn keys_beyond_batch_share(
        &self,
        principal: Option<&str>,
        keys: &[&IdempotencyKey],
    ) -> Vec<usize> {
        let limits = IdempotencyLimits {
            bytes_max: self.options.idempotency_bytes_max,
            keys_max: self.options.idempotency_keys_max,
        };
        limits.beyond_batch_share(&self.state, self.now_ms(), principal, keys)
    }

    /// Performs an idempotent write through the leader. Repeated calls with the same `key` and
    /// operation return the first call's response for as long as it is cached (see
    /// [`StoreOptions::idempotency_window`](crate::StoreOptions::idempotency_window)).
    /// `elapsed` is the time since the caller first sent the write.
    ///
    /// An attempt with an unknown outcome is retried until the timeout, which is safe because the
    /// write is idempotent.
    ///
    /// # Errors
    /// See [`RaftStore::write`]. Also returns [`WriteError::OutcomeUnknown`] if the first response may
    /// no longer be cached.
    pub async fn write_idempotent(
        &self,
        context: &WriteContext,
        op: &Op,
        key: &IdempotencyKey,
        elapsed: Duration,
    ) -> Result<CommittedWrite, WriteError> {
        let (window, request_timeout) =
            (self.options.idempotency_window, self.options.request_timeout);
        let remaining = remaining_retry_time(window, elapsed, request_timeout);
        if remaining.is_zero() {
            let reason = format!(
                "the request was first sent {elapsed:.0?} ago and responses are cached for \
                 {window:?}, so a retry might be applied twice"
            );
            return Err(WriteError::OutcomeUnknown { reason });
        }
        let encode = || Command::encode_idempotent(context, op, key, window);
        self.submit(encode, Delivery::Idempotent, request_timeout.min(remaining)).await
    }

    /// Returns this node's `idempotency.bytes_max`.
    pub fn idempotency_bytes_max(&self) -> u64 {
        self.options.idempotency_bytes_max
    }

    /// Returns whether [`RaftStore::write_idempotent`] still accepts a write that was first sent
    /// `elapsed` ago.
    pub fn accepts_retry(&self, elapsed: Duration) -> bool {
        let options = &self.options;
        !remaining_retry_time(options.idempotency_window, elapsed, options.request_timeout)
            .is_zero()
    }
}

/// Returns how much longer a write that was first sent `age` ago may be retried.
///
/// A leader may propose the write almost a full request timeout after receiving it, even if this
/// node has stopped waiting. The first response must still be cached at that point.
///
/// **Known limitation.** If the window is shorter than two request timeouts, the safety margin is
/// only half the window.
fn remaining_retry_time(window: Duration, age: Duration, request_timeout: Duration) -> Duration {
    window.saturating_sub(request_timeout.min(window / 2)).saturating_sub(age)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_safety_margin_at_end_of_window() {
        let left = |window, age| {
            remaining_retry_time(
                Duration::from_secs(window),
                Duration::from_secs(age),
                Duration::from_secs(5),
            )
            .as_secs()
        };
        assert_eq!([left(600, 0), left(600, 590), left(600, 594)], [595, 5, 1]);
        assert_eq!([left(600, 595), left(600, 599), left(600, 700)], [0; 3]);
        assert_eq!(left(4, 0), 2, "a short window must remain usable");
    }
}
