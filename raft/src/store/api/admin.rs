//! Application-level queries between members. The store only transports them, and the node layer
//! sends and handles them.

use std::cmp::max_by_key;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use hearthdb_state::types::member::Member;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::oneshot;

use crate::consensus::state_machine::latest_membership;
use crate::store::RaftStore;
use crate::store::status::{MemberReport, QuotaUsage};
use crate::transport::rpc::admin::AdminDispatcher;
use crate::transport::rpc::attached::AttachedNode;
use crate::transport::rpc::topic::Topic;

impl RaftStore {
    /// Makes `respond` handle the queries of `topic` that any member sends with
    /// [`RaftStore::query_member`]. Until then, they fail with an error saying that this node is starting.
    pub fn serve_topic<Request: 'static, Response: Send + 'static, F>(
        &self,
        topic: Topic<Request, Response>,
        respond: impl Fn(Request) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Response, String>> + Send + 'static,
    {
        self.admin_dispatcher.register(topic, respond);
    }

    /// Returns the dispatcher of [`RaftStore::serve_topic`].
    pub fn topics(&self) -> &AdminDispatcher {
        &self.admin_dispatcher
    }

    /// Returns the compute-only nodes that are connected to this member, ordered by name.
    pub fn attached_nodes(&self) -> Vec<AttachedNode> {
        self.admin_dispatcher.attached.list()
    }

    /// Returns the IDs and names of all members from this node's local membership, without
    /// contacting any peer.
    pub fn member_names(&self) -> Vec<(u64, String)> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        metrics.membership_config.nodes().map(|(id, member)| (*id, member.name.clone())).collect()
    }

    /// Like [`RaftStore::member_names`], with the whole member record and whether the member votes.
    /// Includes every applied change, so it is current after [`RaftStore::linearizable_view`].
    pub fn local_members(&self) -> Vec<(u64, Member, bool)> {
        let applied = self.state.membership();
        let latest = max_by_key(applied, latest_membership(&self.raft), |it| *it.log_id());
        let membership = latest.membership();
        let is_voter = |id| membership.voter_ids().any(|voter| voter == id);
        membership.nodes().map(|(id, member)| (*id, member.clone(), is_voter(*id))).collect()
    }

    /// Returns the report that this node gives to other members.
    pub fn local_report(&self) -> MemberReport {
        self.reporter.report().into()
    }

    /// Returns this node's Raft term. Cheap enough to call for every request.
    pub fn term(&self) -> u64 {
        self.router.leadership.borrow().term
    }

    /// Returns whether the data has reached a quota, or free disk space is below the minimum.
    pub fn is_out_of_space(&self) -> bool {
        /// The memory of a small key. A write that does not fit leaves up to this much unused.
        const KEY_BYTES: u64 = 1024;
        let quota = self.quota_usage();
        self.disk.is_low()
            || quota.data_bytes >= quota.data_bytes_max
            || quota.memory_bytes + KEY_BYTES > quota.memory_bytes_max
    }

    /// Writes a checkpoint, and then frees the disk space of this node's compacted history. Has no
    /// timeout. Returns `false` if a file could not be rewritten, or the store is closing.
    pub async fn collect_garbage(&self) -> bool {
        let index = self.applied_index();
        while self.checkpoints.last_position().index() < index {
            // openraft drops the request if it is writing a checkpoint already.
            if self.raft.trigger().snapshot().await.is_err() {
                return false;
            }
            self.checkpoints.unthrottle();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let (request, is_complete) = oneshot::channel();
        self.collection_requests.lock().push(request);
        is_complete.await.unwrap_or(false)
    }

    /// Returns this node's quotas and their usage.
    pub fn quota_usage(&self) -> QuotaUsage {
        QuotaUsage {
            data_bytes: self.state.data_bytes(),
            data_bytes_max: self.options.data_bytes_max,
            memory_bytes: self.state.memory_usage().0,
            memory_bytes_max: self.reporter.memory_bytes_max,
            disk_free_min: self.options.disk_free_min,
        }
    }

    /// Sends a query to the member `id`, which may be this node, and waits up to `timeout` for the
    /// response. The topic and request together are limited to 64 KiB.
    ///
    /// # Errors
    /// Returns a short description if the member is unreachable, or rejects the query.
    pub fn query_member<'a, Request: Sync, Response: Send>(
        &'a self,
        id: u64,
        topic: &'a Topic<Request, Response>,
        request: &'a Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, String>> {
        Box::pin(async move {
            let response = async {
                if id == self.identity.node_id {
                    let request = (topic.request.encode)(request)?;
                    let response = self.admin_dispatcher.handle(topic.name, request).await?;
                    return (topic.response.decode)(response);
                }
                let metrics = self.raft.metrics().borrow_watched().clone();
                let member = metrics
                    .membership_config
                    .get_node(&id)
                    .ok_or("the node is not a cluster member")?;
                self.router.query(id, member, topic, request, timeout).await
            };
            tokio::time::timeout(timeout, response)
                .await
                .map_err(|_| format!("no response within {timeout:?}"))?
        })
    }

    /// Queries all members, including this node. Returns the ID, the name and the response of each that
    /// responds within half a second.
    pub async fn query_members<Response: Send>(
        &self,
        topic: &Topic<(), Response>,
    ) -> Vec<(u64, String, Response)> {
        let query = |(id, name)| async move {
            let response = self.query_member(id, topic, &(), Duration::from_millis(500)).await;
            Some((id, name, response.ok()?))
        };
        let queries = Vec::from_iter(self.member_names().into_iter().map(query));
        join_all(queries).await.into_iter().flatten().collect()
    }
}
