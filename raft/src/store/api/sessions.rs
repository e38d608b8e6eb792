//! Session renewal from any node.

use tokio::time::Instant;

use crate::store::Store;
use crate::store::errors::ReadError;

impl Store {
    /// Renews a session, so that it stays alive for its full TTL after this call, even across
    /// leader changes. Returns `false` if the session no longer exists.
    ///
    /// # Errors
    /// Returns [`ReadError::NoLeader`] after the request timeout, or [`ReadError::Removed`]. In
    /// either case, the session may or may not have been renewed.
    pub async fn renew_session(&self, id: u64) -> Result<bool, ReadError> {
        let started = Instant::now();
        let attempts = async {
            loop {
                if let Some(is_alive) = self.renewals.renew(id).await {
                    return Some(is_alive);
                }
                if self.membership.removal_reason().is_some() {
                    return None;
                }
                self.router.wait_before_retry().await;
            }
        };
        let is_alive = tokio::time::timeout(self.options.request_timeout, attempts)
            .await
            .ok()
            .flatten();
        is_alive.ok_or_else(|| match self.membership.removal_reason() {
            Some(reason) => ReadError::Removed(reason),
            None => ReadError::NoLeader {
                waited: started.elapsed(),
            },
        })
    }
}
