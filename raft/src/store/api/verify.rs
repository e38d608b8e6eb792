//! On-demand comparison of the members' states. See [`crate::store::verification`].

use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::store::RaftStore;
use crate::store::errors::WriteError;
use crate::store::verification::verdict::Verification;

impl RaftStore {
    /// Compares the state of all members at one log index. Takes as long as they need to hash it:
    /// about one second per GiB on an idle machine, and at most five minutes.
    ///
    /// # Errors
    /// Fails like [`RaftStore::write`] if there is no leader.
    pub fn verify(&self) -> BoxFuture<'_, Result<Verification, WriteError>> {
        Box::pin(async move {
            let stopped = || WriteError::NoLeader { waited: Duration::ZERO };
            self.verifier.request().await.unwrap_or_else(|| Err(stopped()))
        })
    }
}
