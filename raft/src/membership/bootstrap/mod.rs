//! Cluster bootstrap, which must happen exactly once.
//!
//! Every node starts with the same `initial_cluster`, in any order. Node IDs are assigned by
//! sorting the names. The node whose name sorts first is the *bootstrap node*.
//!
//! **Protocol.**
//! 1. *Gather.* The bootstrap node, whose disk is empty, polls the other n - 1 members for their
//!    status. It proceeds once a majority, including itself, is empty and has the same member list,
//!    and ⌈n/2⌉ of the others report that they belong to no cluster. It then generates a random
//!    cluster ID and persists its identity, with the list of members that have not joined.
//! 2. *Invite.* An empty node polls the bootstrap node, which responds with the cluster ID. The
//!    node persists this invitation and includes it in its next request. It does not participate in
//!    Raft yet.
//! 3. *Admit.* The bootstrap node durably removes the node from its list, and only then reports it
//!    as admitted. The node persists its identity and starts Raft.
//! 4. The bootstrap node starts the first term once a majority has joined.
//!
//! **A node never participates a second time with an empty disk.** It would have lost its persisted
//! vote and its log, and a majority of such nodes would lose acknowledged writes. A node
//! participates only after the bootstrap node has durably recorded that it joined. From then on,
//! the bootstrap node admits it only if it presents its invitation. The node stores the invitation
//! on disk and overwrites it with its identity before it starts Raft, so a node that still holds an
//! invitation has never voted or acknowledged anything. A node that has joined but has no
//! invitation has lost its disk, and is rejected. A crash on either side at any point only repeats
//! a step.
//!
//! **No second cluster forms if the bootstrap node loses its disk.** Acknowledged writes are stored
//! on a majority, so at least ⌊n/2⌋ of the other nodes participate in the cluster. The bootstrap
//! node proceeds only if ⌈n/2⌉ of the others deny that a cluster exists. These add up to n, but
//! there are only n - 1 others, so one node would have to be in both sets. Such a node cannot join
//! the old cluster later either: after denying that a cluster exists, a node ignores any admission
//! that it requested earlier ([`BootstrapFence`]). This is why bootstrap requires all nodes of a
//! 3-node cluster, and 4 nodes of a 5-node cluster. With fewer, the bootstrap node could not
//! distinguish a first start from a lost disk.
//!
//! **Clusters whose membership has changed.** The argument above covers only the initial members.
//! The bootstrap node therefore also aborts if a member of any cluster connects to it. If those
//! members are unreachable, only a manual [`BootstrapPolicy`] prevents a second cluster; see also
//! `store/background/superseded.rs`.
//!
//! **The cluster ID is random.** If it were derived from the member list, as in other systems, a
//! node that lost its disk would return as an empty member of the same cluster.
//!
//! **Known limitations.**
//! - If the bootstrap node and other members lose their disks at the same time, beyond what the
//!   cluster tolerates anyway, the nodes may form a new cluster unless the policy is manual.
//! - A node that loses its disk between invitation and admission may be rejected even though it
//!   never participated.
//! - While the bootstrap node is down, no node can join for the first time, and a node that lost
//!   its disk waits instead of being rejected.

pub(crate) mod admission;
pub(crate) mod policy;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearth_state::codec;
use hearth_state::command::level::{LEVEL_LATEST, LEVEL_OLDEST};
use hearth_state::types::member::Member;
use hearth_state::types::member_change::quorum;
use hearth_storage::disk::data_dir::{BOOTSTRAP_FILE, DataDir, Identity};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::membership::bootstrap::policy::{
    BootstrapError, BootstrapPolicy, WAIT_LOG_INTERVAL, feature_level_for_version, format_members,
    members_to_wire, required_denials,
};
use crate::transport::frame;
use crate::transport::handshake::message::{
    Channel, HANDSHAKE_TIMEOUT, HandshakeV1, LocalIdentity,
};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::handshake::server::{
    BoundedConnections, InboundConnection, accept_handshake,
};
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{
    BootstrapRequestV1, BootstrapResponseV1, RequestV1, ResponseV1,
};
use crate::transport::rpc::single_call;
use crate::transport::socket::tcp::{TcpListener, TcpStream};

/// Interval at which an empty node polls its peers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Poll interval after the bootstrap node received a request but failed to respond, for example
/// because its disk is full.
const POLL_INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Maximum number of connections that an empty node serves concurrently.
const CONNECTIONS_MAX: usize = 64;

/// A node that has no identity yet and is waiting for its cluster to bootstrap.
pub(crate) struct EmptyNode {
    pub(crate) dir: Arc<DataDir>,
    pub(crate) name: String,
    /// The configured members, as returned by
    /// [`assign_ids`](crate::membership::bootstrap::policy::assign_ids).
    pub(crate) members: Vec<(u64, Member)>,
    /// ID of the cluster that invited this node before its last restart.
    pub(crate) invited_to: Option<u128>,
    /// Record of the status that this node has reported to its peers.
    pub(crate) fence: Mutex<BootstrapFence>,
    pub(crate) registry: Arc<PeerRegistry>,
    pub(crate) policy: BootstrapPolicy,
}

/// Prevents a node from joining a cluster after it has denied that one exists. The bootstrap node
/// may have lost its disk since admitting the node, and may be forming a new cluster.
#[derive(Debug, Default)]
pub(crate) struct BootstrapFence {
    /// Number of times this node has reported that it belongs to no cluster.
    denials: u64,
    /// ID of the cluster that admitted this node. Set before the identity is persisted.
    admitted_to: Option<u128>,
}

/// Waits until `node` belongs to a cluster and persists its identity. Until then, serves only
/// bootstrap status requests on `listener`.
pub(crate) async fn form_or_join(
    node: EmptyNode,
    listener: &TcpListener,
) -> Result<Identity, BootstrapError> {
    let joined = async {
        match node.members.first() {
            Some((_, bootstrap_node)) if bootstrap_node.name != node.name => {
                node.join(bootstrap_node).await
            }
            _ => node.form_cluster().await,
        }
    };
    tokio::select! {
        joined = joined => joined,
        never = node.serve_status(listener) => match never {},
    }
}

/// Waits until `node`, the bootstrap node, is allowed to bootstrap. Writes nothing.
pub(crate) async fn wait_until_bootstrap_allowed(
    node: EmptyNode,
    listener: &TcpListener,
) -> Result<(), BootstrapError> {
    tokio::select! {
        gathered = node.wait_for_agreement() => gathered.map(drop),
        never = node.serve_status(listener) => match never {},
    }
}

impl BootstrapFence {
    /// Records the admission and returns true, unless this node has issued a denial since the
    /// request was sent. `denials` is the count at that time.
    fn try_join(&mut self, cluster_id: u128, denials: u64) -> bool {
        let may_join = self.denials == denials;
        if may_join {
            self.admitted_to = Some(cluster_id);
        }
        may_join
    }

    /// Records a denial, a report that this node belongs to no cluster. If the node was already
    /// admitted, returns the cluster ID as the error instead.
    fn try_deny(&mut self) -> Result<(), u128> {
        self.admitted_to.map_or(Ok(()), Err)?;
        self.denials += 1;
        Ok(())
    }
}

impl EmptyNode {
    fn node_id(&self) -> u64 {
        self.members.iter().find(|(_, member)| member.name == self.name).map_or(0, |(id, _)| *id)
    }

    /// Durably writes this node's identity as a member of `cluster_id`.
    async fn persist_identity(
        &self,
        cluster_id: u128,
        pending_members: Vec<u64>,
        level: u16,
    ) -> Result<Identity, BootstrapError> {
        let (name, initial_members) = (self.name.clone(), self.members.clone());
        let identity = Identity {
            cluster_id,
            node_id: self.node_id(),
            name,
            initial_members,
            pending_members,
            feature_level: level,
        };
        self.dir.write_identity_async(&identity).await?;
        Ok(identity)
    }

    /// Forms the cluster. Runs on the bootstrap node.
    async fn form_cluster(&self) -> Result<Identity, BootstrapError> {
        let level = self.wait_for_agreement().await?;
        // The ID 0 is reserved to mean no cluster.
        let cluster_id = rand::random::<u128>().max(1);
        let node_id = self.node_id();
        let others = self.members.iter().map(|(id, _)| *id).filter(|id| *id != node_id).collect();
        let identity = self.persist_identity(cluster_id, others, level).await?;
        tracing::info!(cluster_id = format!("{cluster_id:032x}"), "bootstrapped a new cluster");
        Ok(identity)
    }

    /// Polls the other members until enough are up and it is certain that no cluster exists.
    /// Returns the highest feature level that all responding nodes support.
    async fn wait_for_agreement(&self) -> Result<u16, BootstrapError> {
        let (majority, denials_min) =
            (quorum(self.members.len()), required_denials(self.members.len()));
        let (started, mut last_warning) = (Instant::now(), Instant::now());
        let is_permitted =
            || !self.policy.is_manual || self.dir.path().join(BOOTSTRAP_FILE).exists();
        if !is_permitted() {
            tracing::info!("{}", self.manual_bootstrap_hint());
        }
        loop {
            let (mut empty_nodes, mut denials) = (1, 0);
            let (mut missing, mut level) = (Vec::new(), LEVEL_LATEST);
            for (member, response) in self.query_peers().await {
                match response {
                    Ok((BootstrapResponseV1::Empty, version)) => {
                        (empty_nodes, denials) = (empty_nodes + 1, denials + 1);
                        level = level.min(feature_level_for_version(version));
                    }
                    Ok((BootstrapResponseV1::ListMismatch(list), _)) => {
                        denials += 1;
                        missing.push(format!("{member} has initial_cluster {list}"));
                    }
                    Ok((BootstrapResponseV1::Restored, _)) => {
                        return Err(BootstrapError::PeerRestored(member.peer.clone()));
                    }
                    Ok(_) => return Err(already_formed_error(&self.name, member)),
                    Err(error) => missing.push(describe_unreachable(member, &error)),
                }
            }
            if let Some((caller, _)) = self.registry.foreign_caller.borrow().clone() {
                return Err(BootstrapError::ContactedByExistingCluster(caller));
            }
            let is_agreed = empty_nodes >= majority && denials >= denials_min;
            if is_agreed && started.elapsed() >= self.policy.discovery_period && is_permitted() {
                return Ok(level);
            }
            if last_warning.elapsed() >= WAIT_LOG_INTERVAL {
                last_warning = Instant::now();
                tracing::warn!(
                    "{}",
                    if is_agreed {
                        self.manual_bootstrap_hint()
                    } else {
                        self.describe_bootstrap_wait(&missing)
                    }
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the bootstrap node until it admits this node. Runs on every other node.
    async fn join(&self, bootstrap_node: &Member) -> Result<Identity, BootstrapError> {
        tracing::info!(
            %bootstrap_node,
            "data_dir is empty; waiting for the bootstrap node to form the cluster"
        );
        let mut invited_to = self.invited_to;
        let mut last_warning = Instant::now();
        loop {
            let denials = self.fence.lock().denials;
            let mut poll_delay = POLL_INTERVAL;
            let blocker = match self
                .query_status(bootstrap_node, invited_to)
                .await
                .map(|(status, _)| status)
            {
                Ok(BootstrapResponseV1::Invited { cluster_id }) if cluster_id != 0 => {
                    // An identity that lists its own node as not yet joined is an invitation.
                    self.persist_identity(cluster_id, vec![self.node_id()], LEVEL_OLDEST).await?;
                    invited_to = Some(cluster_id);
                    continue;
                }
                Ok(BootstrapResponseV1::Admitted { cluster_id })
                    if invited_to == Some(cluster_id) =>
                {
                    if !self.fence.lock().try_join(cluster_id, denials) {
                        continue;
                    }
                    let identity =
                        self.persist_identity(cluster_id, Vec::new(), LEVEL_OLDEST).await?;
                    tracing::info!(cluster_id = format!("{cluster_id:032x}"), "joined the cluster");
                    return Ok(identity);
                }
                Ok(BootstrapResponseV1::Lost { .. }) => {
                    return Err(already_formed_error(&self.name, bootstrap_node));
                }
                Ok(BootstrapResponseV1::Restored) => {
                    return Err(BootstrapError::PeerRestored(bootstrap_node.peer.clone()));
                }
                Ok(BootstrapResponseV1::Empty) => None,
                Ok(BootstrapResponseV1::ListMismatch(list)) => {
                    Some(format!("{bootstrap_node} has initial_cluster {list}"))
                }
                Ok(BootstrapResponseV1::FormedWith { members, .. }) => {
                    // The bootstrap node may itself have joined a restored member.
                    let mut responses = self.query_peers().await.into_iter();
                    if let Some((restored, _)) = responses.find(|(_, response)| {
                        matches!(response, Ok((BootstrapResponseV1::Restored, _)))
                    }) {
                        return Err(BootstrapError::PeerRestored(restored.peer.clone()));
                    }
                    poll_delay = POLL_INTERVAL_AFTER_FAILURE;
                    Some(format!(
                        "the cluster of {bootstrap_node} was bootstrapped with {members}, which \
                         differs from initial_cluster. Correct the list, or start this node with \
                         --join {}",
                        bootstrap_node.peer
                    ))
                }
                Ok(status) => {
                    Some(format!("unexpected response from {bootstrap_node}: {status:?}"))
                }
                Err(error) => {
                    if let CallError::NoResponse(_) = error {
                        poll_delay = POLL_INTERVAL_AFTER_FAILURE;
                    }
                    Some(describe_unreachable(bootstrap_node, &error))
                }
            };
            if last_warning.elapsed() >= WAIT_LOG_INTERVAL {
                last_warning = Instant::now();
                tracing::warn!("{}", self.describe_join_wait(bootstrap_node, blocker).await);
            }
            tokio::time::sleep(poll_delay).await;
        }
    }

    /// Describes why this node, which is not the bootstrap node, cannot join yet. `blocker` is the
    /// problem found when polling the bootstrap node, or `None` if that node is itself still
    /// waiting.
    async fn describe_join_wait(&self, bootstrap_node: &Member, blocker: Option<String>) -> String {
        let (mut missing, mut formed) = (Vec::from_iter(blocker), Vec::new());
        for (member, response) in self.query_peers().await {
            match response {
                Ok((response, _)) if response.indicates_existing_cluster() => {
                    formed.push(member.to_string())
                }
                Err(error) if member != bootstrap_node => {
                    missing.push(describe_unreachable(member, &error))
                }
                _ => {}
            }
        }
        if missing.is_empty() && formed.is_empty() && self.policy.is_manual {
            return self.manual_bootstrap_hint();
        }
        if missing.is_empty() {
            missing.push(format!("a node that {bootstrap_node} cannot reach"));
        }
        if formed.is_empty() {
            return self.describe_bootstrap_wait(&missing);
        }
        // This node either never joined or lost its disk. Only the bootstrap node knows which.
        let (formed, missing) = (formed.join(", "), missing.join("; "));
        format!(
            "data_dir is empty, but a cluster already exists on {formed}. Waiting for \
             {bootstrap_node} to admit this node; blocked by: {missing}"
        )
    }

    fn manual_bootstrap_hint(&self) -> String {
        let bootstrap_node = self.members.first().map_or("", |(_, member)| &member.name);
        format!(
            "data_dir is empty and bootstrap is manual. If the cluster is new, run `hearth \
             cluster bootstrap` on {bootstrap_node}. If another node was restored, start this one \
             with --join. If only this node lost its disk, start it once with --rejoin"
        )
    }

    /// Describes how many nodes bootstrap requires and which ones are missing.
    fn describe_bootstrap_wait(&self, missing: &[String]) -> String {
        let member_count = self.members.len();
        let needed = match required_denials(member_count) + 1 {
            needed if needed == member_count => format!("all {member_count} nodes"),
            needed => format!("{needed} of {member_count} nodes"),
        };
        format!(
            "first start: waiting for a majority, {needed} must be up; missing={}",
            missing.join("; ")
        )
    }

    async fn query_peers(&self) -> Vec<(&Member, Result<(BootstrapResponseV1, u16), CallError>)> {
        let others = self.members.iter().filter(|(_, member)| member.name != self.name);
        join_all(
            others
                .map(|(_, member)| async move { (member, self.query_status(member, None).await) }),
        )
        .await
    }

    /// Returns the bootstrap status of `member` and its protocol version.
    async fn query_status(
        &self,
        member: &Member,
        invited_to: Option<u128>,
    ) -> Result<(BootstrapResponseV1, u16), CallError> {
        let target_id =
            self.members.iter().find(|(_, known)| known == member).map_or(0, |(id, _)| *id);
        let handshake = HandshakeV1::new(Channel::Bootstrap, 0, 0, &self.name, target_id);
        let request =
            BootstrapRequestV1 { cluster_id: invited_to, members: members_to_wire(&self.members) };
        match single_call::call(
            &member.peer,
            &handshake,
            &self.registry,
            &RequestV1::Bootstrap(request),
        )
        .await?
        {
            (ResponseV1::Bootstrap(response), version) => Ok((response, version)),
            (ResponseV1::Failed(reason), _) => Err(CallError::NoResponse(reason)),
            (other, _) => Err(CallError::NoResponse(format!("unexpected response: {other:?}"))),
        }
    }

    /// Serves bootstrap status requests from any peer.
    async fn serve_status(&self, listener: &TcpListener) -> Infallible {
        let mut connections = BoundedConnections::new(CONNECTIONS_MAX);
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        let connection = self.handle_connection(stream);
                        connections.push(tokio::time::timeout(HANDSHAKE_TIMEOUT, connection));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a peer connection");
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                },
                Some(result) = connections.next_finished() => if let Ok(Err(error)) = result {
                    tracing::debug!(%error, "peer connection closed");
                },
            }
        }
    }

    async fn handle_connection(&self, stream: TcpStream) -> io::Result<()> {
        let local = LocalIdentity { cluster_id: 0, node_id: 0, name: &self.name };
        let Some(InboundConnection { mut reader, mut writer, .. }) =
            accept_handshake(stream, &local, &self.registry).await?
        else {
            return Ok(());
        };

        reader.set_frame_limit(Channel::Bootstrap.frame_bytes_max());
        let Some(frame) = reader.next_frame().await? else {
            return Ok(());
        };
        let RequestV1::Bootstrap(request) = codec::decode("request", &frame.body)? else {
            return Ok(());
        };
        let response = match self.fence.lock().try_deny() {
            Err(cluster_id) => BootstrapResponseV1::Member { cluster_id },
            Ok(()) if request.members == members_to_wire(&self.members) => {
                BootstrapResponseV1::Empty
            }
            Ok(()) => BootstrapResponseV1::ListMismatch(format_members(&self.members)),
        };
        writer
            .write_all(&frame::encode("response", frame.id, &ResponseV1::Bootstrap(response))?)
            .await
    }
}

/// Formats a failed call, for example `n3 at 127.0.0.1:7082: Connection refused (os error 111)`.
fn describe_unreachable(member: &Member, error: &CallError) -> String {
    match error {
        // The reason already starts with the address.
        CallError::NotSent(reason) | CallError::UnsupportedByPeer(reason) => {
            format!("{} at {reason}", member.name)
        }
        CallError::NoResponse(reason) => format!("{} at {}: {reason}", member.name, member.peer),
    }
}

fn already_formed_error(local_name: &str, member: &Member) -> BootstrapError {
    BootstrapError::AlreadyFormed {
        local_name: local_name.to_owned(),
        name: member.name.clone(),
        peer: member.peer.clone(),
    }
}

#[cfg(test)]
mod tests;
