//! Session renewal and remaining TTLs, from any node.

use std::time::Duration;

use tokio::time::Instant;

use crate::store::RaftStore;
use crate::store::errors::ReadError;

impl RaftStore {
    /// Renews a session, so that it stays alive for its full TTL after this call, even across
    /// leader changes. Returns `false` if the session no longer exists.
    ///
    /// # Errors
    /// Returns [`ReadError::NoLeader`] after the request timeout, or [`ReadError::Removed`]. In
    /// either case, the session may or may not have been renewed.
    pub async fn renew_session(&self, id: u64) -> Result<bool, ReadError> {
        self.retry_until_leader(|| self.renewals.renew(id)).await
    }

    /// Returns the time until a session expires unless it is renewed, as the leader measures it.
    /// Returns `None` if the session does not exist.
    ///
    /// # Errors
    /// Returns [`ReadError::NoLeader`] after the request timeout, or [`ReadError::Removed`].
    pub async fn session_time_left(&self, id: u64) -> Result<Option<Duration>, ReadError> {
        let attempt = || self.router.try_session_time_left(&self.sessions, id);
        let left = self.retry_until_leader(attempt).await?;
        Ok(left.ms().map(Duration::from_millis))
    }

    /// Repeats `attempt`, which returns `None` if it did not reach the leader.
    async fn retry_until_leader<T, F: Future<Output = Option<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, ReadError> {
        let started = Instant::now();
        let attempts = async {
            loop {
                if let Some(response) = attempt().await {
                    return Some(response);
                }
                if self.membership.removal_reason().is_some() {
                    return None;
                }
                self.router.wait_before_retry().await;
            }
        };
        let response =
            tokio::time::timeout(self.options.request_timeout, attempts).await.ok().flatten();
        response.ok_or_else(|| match self.membership.removal_reason() {
            Some(reason) => ReadError::Removed(reason),
            None => ReadError::NoLeader { waited: started.elapsed() },
        })
    }
}
