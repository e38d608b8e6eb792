//! Application-level queries between members. The store only transports them, and the node layer
//! sends and handles them.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;

use crate::store::Store;

impl Store {
    /// Registers the handler for the queries that any member sends with [`Store::query_member`].
    /// The handler takes a topic and a payload, and returns a response or an error message. Call
    /// this once, after the store is opened. Until then, queries fail with an error saying that
    /// this node is starting.
    pub fn set_query_handler<F>(&self, handler: impl Fn(String, Bytes) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<Bytes, String>> + Send + 'static,
    {
        self.admin_dispatcher
            .register_node_handler(Box::new(move |topic, payload| {
                Box::pin(handler(topic, payload))
            }));
    }

    /// Returns the IDs and names of all members from this node's local membership, without
    /// contacting any peer.
    pub fn member_names(&self) -> Vec<(u64, String)> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        metrics
            .membership_config
            .nodes()
            .map(|(id, member)| (*id, member.name.clone()))
            .collect()
    }

    /// Sends a query to the member `id`, which may be this node, and waits up to `timeout` for the
    /// response. The topic and payload together are limited to 64 KiB.
    ///
    /// # Errors
    /// Returns a short description if the member is unreachable, is too old to support queries, or
    /// rejects the query.
    pub async fn query_member(
        &self,
        id: u64,
        topic: &str,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, String> {
        let response = async {
            if id == self.identity.node_id {
                return self.admin_dispatcher.handle(topic, payload).await;
            }
            let metrics = self.raft.metrics().borrow_watched().clone();
            let member = metrics
                .membership_config
                .get_node(&id)
                .ok_or("the node is not a cluster member")?;
            self.router
                .query(id, member, topic, &payload, timeout)
                .await
        };
        tokio::time::timeout(timeout, response)
            .await
            .map_err(|_| format!("no response within {timeout:?}"))?
    }
}
