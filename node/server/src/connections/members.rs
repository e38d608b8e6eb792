//! Requests about individual nodes rather than the store. Any node can serve them for any member by
//! forwarding them over the peer port. A client therefore needs to reach only one node, and is told
//! why if another member does not respond.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_raft::{AdminDispatcher, AttachedNode, RaftStore, Topic};

use crate::connections::parameters::{Parameters, invalid_parameter};
use crate::request::node_state::NodeState;
use crate::request::problem::Problem;

impl NodeState {
    /// Returns the names of all members, or only this node's name until the store is open.
    pub fn member_names(&self) -> Vec<String> {
        let members = self.store.get().map_or_default(|store| store.member_names());
        let mut names: Vec<String> = members.into_iter().map(|(_, name)| name).collect();
        if !names.contains(&self.name) {
            names.push(self.name.clone());
        }
        names.sort_unstable();
        names
    }

    /// Returns the compute-only nodes that are connected to this member. Unlike members, they may share
    /// a name, such as that of their host, which then gets their address as a suffix.
    pub fn compute_nodes(&self) -> Vec<AttachedNode> {
        let mut nodes = self.store.get().map_or_default(|store| store.attached_nodes());
        let mut names = self.member_names();
        names.extend(nodes.iter().map(|node| node.name.clone()));
        for node in &mut nodes {
            if names.iter().filter(|name| **name == node.name).count() > 1 {
                node.name = format!("{}@{}", node.name, node.http);
            }
        }
        nodes
    }

    /// Returns the names of the members and of the [compute-only nodes](Self::compute_nodes).
    pub fn node_names(&self) -> Vec<String> {
        let mut names = self.member_names();
        names.extend(self.compute_nodes().into_iter().map(|node| node.name));
        names
    }

    /// Returns the member or compute-only node that the `node` parameter names, if it is present.
    pub fn selected_member(&self, parameters: &Parameters) -> Result<Option<String>, Problem> {
        let Some(name) = parameters.get("node") else {
            return Ok(None);
        };
        let names = self.node_names();
        if names.iter().any(|known| known == name) {
            return Ok(Some(name.to_owned()));
        }
        Err(invalid_parameter(format!(
            "node: {name:?} is not a member. The members are: {}",
            names.join(", ")
        )))
    }

    /// Sends an RPC to another member, or to a compute-only node.
    ///
    /// # Errors
    /// Returns a message that describes the failure.
    pub async fn call_member<Request: Sync, Response: Send>(
        &self,
        name: &str,
        topic: &Topic<Request, Response>,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, String> {
        let store = self
            .store
            .get()
            .ok_or("this node is starting and does not know the other members yet")?;
        let members = store.member_names();
        if let Some((id, _)) = members.iter().find(|(_, known)| known == name) {
            return store.query_member(*id, topic, request, timeout).await;
        }
        let attached = self.compute_nodes().into_iter().find(|node| node.name == name);
        attached.ok_or("the node is no longer a member")?.query(topic, request, timeout).await
    }

    /// Makes `respond` handle the RPCs of `topic`, for as long as this node exists.
    pub fn serve<Request: 'static, Response: Send + 'static, F>(
        self: &Arc<Self>,
        store: &RaftStore,
        topic: Topic<Request, Response>,
        respond: impl Fn(Arc<Self>, Request) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Response, String>> + Send + 'static,
    {
        self.serve_on(store.topics(), topic, respond);
    }

    /// Like [`NodeState::serve`], for an RPC that a compute-only node handles too.
    pub fn serve_on<Request: 'static, Response: Send + 'static, F>(
        self: &Arc<Self>,
        topics: &AdminDispatcher,
        topic: Topic<Request, Response>,
        respond: impl Fn(Arc<Self>, Request) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Response, String>> + Send + 'static,
    {
        // Use a weak reference, so that the store does not keep itself alive.
        let node = Arc::downgrade(self);
        topics.register(topic, move |request| {
            let response = node.upgrade().map(|node| respond(node, request));
            async move { response.ok_or("the node is shutting down")?.await }
        });
    }
}
