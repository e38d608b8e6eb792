//! Cluster bootstrap, which must happen exactly once.
//!
//! Every node starts with the same `initial_cluster`, in any order. Node IDs are assigned by
//! sorting the names. The node whose name sorts first is the *bootstrap node*.
//!
//! **Protocol.**
//! 1. *Gather.* The bootstrap node, whose disk is empty, polls the other members for their status.
//!    It proceeds once all of them report that they belong to no cluster, and a majority, including
//!    itself, has the same member list. It then generates a random cluster ID and persists its
//!    identity, with the list of members that have not joined.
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
//! invitation has lost its disk, and is not admitted. A crash on either side at any point only
//! repeats a step.
//!
//! **A node that finds a cluster and is not admitted joins it** with a new member ID, through
//! [`crate::membership::join`]. This covers a lost disk, a list that has grown, and a restored
//! cluster. Until a leader has reserved the ID, the node keeps polling the bootstrap node, which may
//! still need it for the first term.
//!
//! **No second cluster forms if the bootstrap node loses its disk**, because any listed member that
//! has data prevents it. A majority of denials would not suffice: after the list has grown from
//! three to seven, the four new nodes are one. A node cannot join the old cluster after it has denied
//! that one exists, because it then ignores any admission that it requested earlier
//! ([`BootstrapFence`]).
//!
//! **Clusters whose membership has changed.** The argument above covers only the listed members.
//! The bootstrap node therefore also aborts if a member of any cluster connects to it. If those
//! members are unreachable, only a manual [`BootstrapPolicy`] prevents a second cluster; see also
//! `store/repair/superseded.rs`.
//!
//! **The cluster ID is random.** If it were derived from the member list, as in other systems, a
//! node that lost its disk would return as an empty member of the same cluster.
//!
//! **Known limitations.**
//! - If all listed members lose their disks, they form a new cluster, unless the policy is manual or
//!   one of them has [backups].
//! - If the bootstrap node loses its disk before the first term, the nodes that it has admitted wait
//!   until their disks are emptied too.

pub(crate) mod admission;
mod backups;
pub(crate) mod policy;

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_io::codec;
use hearthdb_state::command::level::{LEVEL_LATEST, LEVEL_OLDEST};
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::{BootstrapRequest, Identity, read_bootstrap_request};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::membership::bootstrap::policy::{
    BootstrapError, BootstrapPolicy, feature_level_for_version, format_members, members_to_wire,
    warn_periodically,
};
use crate::membership::cluster_id::{self, ClusterOrigin};
use crate::membership::join::client::JoinClient;
use crate::messages::member_change::quorum;
use crate::transport::frame;
use crate::transport::handshake::message::{
    Channel, HANDSHAKE_TIMEOUT, HandshakeV1, LocalIdentity,
};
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
/// Time for which a node asks an existing cluster for a member ID before it polls again, and the
/// interval at which a node that waits for the bootstrap node looks for such a cluster.
const RESERVE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of connections that an empty node serves concurrently.
const CONNECTIONS_MAX: usize = 64;

/// A node that has no identity yet and is waiting for its cluster to bootstrap.
pub(crate) struct EmptyNode {
    /// Has the node's name and directory, and joins a cluster that turns out to exist.
    pub(crate) client: JoinClient,
    /// The configured members, as returned by
    /// [`assign_ids`](crate::membership::bootstrap::policy::assign_ids).
    pub(crate) members: Vec<(u64, Member)>,
    /// ID of the cluster that invited this node before its last restart.
    pub(crate) invited_to: Option<u128>,
    /// Record of the status that this node has reported to its peers.
    pub(crate) fence: Mutex<BootstrapFence>,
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

/// The end of the bootstrap node's wait for the other members.
pub(crate) enum Discovery {
    /// No cluster exists. All nodes support this feature level.
    NoCluster { level: u16 },
    /// A cluster exists, and has reserved a member ID for this node.
    Reserved(Identity),
}

/// The contents that the bootstrap node would give a new cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// None, which the [`BootstrapPolicy`] may leave to an operator.
    EmptyCluster,
    /// Those of a backup.
    Restore,
}

/// A listed member, with its bootstrap status and its protocol version.
type PeerStatus<'a> = (&'a Member, Result<(BootstrapResponseV1, u16), CallError>);

/// Waits until `node` belongs to a cluster, or has a reservation in one, and persists its identity.
/// Until then, serves only bootstrap status requests on `listener`.
pub(crate) async fn form_or_join(
    node: &EmptyNode,
    listener: &TcpListener,
) -> Result<Identity, BootstrapError> {
    let joined = async {
        match node.members.first() {
            Some((_, bootstrap_node)) if bootstrap_node.name != node.name() => {
                node.join(bootstrap_node).await
            }
            _ => node.form_cluster().await,
        }
    };
    let joined = tokio::select! {
        joined = joined => joined,
        never = node.serve_status(listener) => match never {},
    };
    node.policy.wait_reason.send_replace(None);
    joined
}

/// Waits until `node`, the bootstrap node, could restore a backup, or has found a cluster.
pub(crate) async fn discover(
    node: EmptyNode,
    listener: &TcpListener,
) -> Result<Discovery, BootstrapError> {
    tokio::select! {
        discovery = node.wait_for_agreement(Purpose::Restore) => discovery,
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
    fn name(&self) -> &str {
        &self.client.request.name
    }

    fn node_id(&self) -> u64 {
        self.members.iter().find(|(_, member)| member.name == self.name()).map_or(0, |(id, _)| *id)
    }

    /// Durably writes this node's identity as a member of `cluster_id`.
    async fn persist_identity(
        &self,
        cluster_id: u128,
        pending_members: Vec<u64>,
        level: u16,
    ) -> Result<Identity, BootstrapError> {
        let (name, initial_members) = (self.name().to_owned(), self.members.clone());
        let identity = Identity {
            cluster_id,
            node_id: self.node_id(),
            name,
            initial_members,
            pending_members,
            feature_level: level,
        };
        self.client.dir.write_identity_async(&identity).await?;
        Ok(identity)
    }

    /// Returns the permission from `hearth cluster bootstrap`, if that has run.
    fn request(&self) -> Option<BootstrapRequest> {
        read_bootstrap_request(self.client.dir.path())
    }

    /// Forms the cluster. Runs on the bootstrap node.
    async fn form_cluster(&self) -> Result<Identity, BootstrapError> {
        let level = match self.wait_for_agreement(Purpose::EmptyCluster).await? {
            Discovery::NoCluster { level } => level,
            Discovery::Reserved(reservation) => return Ok(reservation),
        };
        let origin = self.request().map_or(ClusterOrigin::Unattended, |_| ClusterOrigin::Operator);
        let cluster_id = cluster_id::generate(origin);
        let node_id = self.node_id();
        let others = self.members.iter().map(|(id, _)| *id).filter(|id| *id != node_id).collect();
        let identity = self.persist_identity(cluster_id, others, level).await?;
        tracing::info!(cluster_id = format!("{cluster_id:032x}"), "bootstrapped a new cluster");
        Ok(identity)
    }

    /// Polls the other members until it is certain whether a cluster exists.
    async fn wait_for_agreement(&self, purpose: Purpose) -> Result<Discovery, BootstrapError> {
        let (started, mut last_warning) = (Instant::now(), Instant::now());
        let awaits_request = || self.policy.is_manual && self.request().is_none();
        if purpose == Purpose::EmptyCluster && awaits_request() {
            tracing::info!("{}", self.manual_bootstrap_hint());
        }
        loop {
            let peers = self.query_peers().await;
            let statuses = || peers.iter().filter_map(|(_, status)| status.as_ref().ok());
            let denials = statuses().filter(|(it, _)| !it.indicates_existing_cluster()).count();
            let empty_nodes = statuses().filter(|(it, _)| {
                matches!(it, BootstrapResponseV1::Empty | BootstrapResponseV1::EmptyWithBackups)
            });
            let levels = empty_nodes.map(|(_, version)| feature_level_for_version(*version));
            if denials == peers.len() && levels.clone().count() + 1 >= quorum(self.members.len()) {
                if let Some(call) = self.client.registry.foreign_call.borrow().clone() {
                    return Err(BootstrapError::ContactedByExistingCluster(call.caller));
                }
                let is_permitted = purpose == Purpose::Restore
                    || !awaits_request() && self.member_with_backups(&peers).is_none();
                if started.elapsed() >= self.policy.discovery_period && is_permitted {
                    return Ok(Discovery::NoCluster { level: levels.fold(LEVEL_LATEST, u16::min) });
                }
            }
            match self.reserve_id(&peers, purpose).await? {
                Ok(reservation) => return Ok(Discovery::Reserved(reservation)),
                Err(reason) => warn_periodically(&mut last_warning, &reason),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the bootstrap node until it admits this node, or a leader has reserved an ID for it.
    /// Runs on every other node.
    async fn join(&self, bootstrap_node: &Member) -> Result<Identity, BootstrapError> {
        tracing::info!(%bootstrap_node, "data_dir is empty; waiting for the cluster");
        let mut invited_to = self.invited_to;
        let (mut last_warning, mut last_search) = (Instant::now(), Instant::now());
        loop {
            let denials = self.fence.lock().denials;
            let mut poll_delay = POLL_INTERVAL;
            let mut should_search = last_search.elapsed() >= RESERVE_INTERVAL;
            match self.query_status(bootstrap_node, invited_to).await.map(|(status, _)| status) {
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
                Ok(status) => should_search |= status.indicates_existing_cluster(),
                Err(CallError::NoResponse(_)) => poll_delay = POLL_INTERVAL_AFTER_FAILURE,
                Err(_) => {}
            }
            if should_search {
                match self.reserve_id(&self.query_peers().await, Purpose::EmptyCluster).await? {
                    Ok(reservation) => return Ok(reservation),
                    Err(reason) => warn_periodically(&mut last_warning, &reason),
                }
                last_search = Instant::now();
            }
            tokio::time::sleep(poll_delay).await;
        }
    }

    /// Asks the cluster that any of `peers` belongs to for a member ID, and persists it. Otherwise,
    /// returns what this node is waiting for.
    async fn reserve_id(
        &self,
        peers: &[PeerStatus<'_>],
        purpose: Purpose,
    ) -> Result<Result<Identity, String>, BootstrapError> {
        let (mut addresses, mut missing) = (Vec::new(), Vec::new());
        for (member, status) in peers {
            match status.as_ref().map(|(status, _)| status) {
                Ok(BootstrapResponseV1::Empty | BootstrapResponseV1::EmptyWithBackups) => {}
                // The next poll accepts the invitation.
                Ok(BootstrapResponseV1::Invited { .. }) => return Ok(Err("invited".to_owned())),
                Ok(BootstrapResponseV1::ListMismatch(list)) => {
                    missing.push(format!("{member} has initial_cluster {list}"));
                }
                Ok(_) => addresses.push(member.peer.clone()),
                Err(error) => missing.push(describe_unreachable(member, error)),
            }
        }
        if addresses.is_empty()
            && purpose == Purpose::EmptyCluster
            && let Some(holder) = self.member_with_backups(peers)
        {
            let mut reason = self.report_backups(holder);
            if !missing.is_empty() {
                reason = format!("{reason}; missing={}", missing.join("; "));
            }
            return Ok(Err(reason));
        }
        self.policy.wait_reason.send_replace(None);
        if addresses.is_empty() {
            return Ok(Err(self.describe_bootstrap_wait(&missing)));
        }
        match self.client.request(&self.client.request, None, RESERVE_INTERVAL).await {
            Ok(Ok(reservation)) => {
                self.client.dir.write_identity_async(&reservation).await?;
                let id = reservation.node_id;
                tracing::warn!(
                    id,
                    "data_dir is empty, but the cluster exists; joining as a new member"
                );
                Ok(Ok(reservation))
            }
            Ok(Err(rejection)) => Err(BootstrapError::JoinRejected(rejection.to_string())),
            Err(reason) => Ok(Err(format!(
                "data_dir is empty, and the cluster at {} has not admitted this node ({reason}). \
                 Start the other members, or mount this node's disk. If most of their disks are \
                 lost, run `hearth cluster recover` on a remaining one",
                addresses.join(", ")
            ))),
        }
    }

    fn manual_bootstrap_hint(&self) -> String {
        let bootstrap_node = self.members.first().map_or("", |(_, member)| &member.name);
        format!(
            "data_dir is empty and bootstrap is manual. If the cluster is new, run `hearth \
             cluster bootstrap` on {bootstrap_node}. If it exists, and has no running member that \
             is in initial_cluster, start this node with --join"
        )
    }

    /// Describes why no cluster has been formed yet, given the nodes that are missing.
    fn describe_bootstrap_wait(&self, missing: &[String]) -> String {
        if missing.is_empty() && self.policy.is_manual {
            return self.manual_bootstrap_hint();
        }
        let missing = match missing.join("; ") {
            missing if missing.is_empty() => {
                "a node that the bootstrap node cannot reach".to_owned()
            }
            missing => missing,
        };
        format!("first start: all {} nodes must be up; missing={missing}", self.members.len())
    }

    async fn query_peers(&self) -> Vec<PeerStatus<'_>> {
        let others = self.members.iter().filter(|(_, member)| member.name != self.name());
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
        let handshake = HandshakeV1::new(Channel::Bootstrap, 0, 0, self.name(), target_id);
        let request =
            BootstrapRequestV1 { cluster_id: invited_to, members: members_to_wire(&self.members) };
        match single_call::call(
            &member.peer,
            &handshake,
            &self.client.registry,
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
    async fn serve_status(&self, listener: &TcpListener) -> ! {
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
        let local = LocalIdentity { cluster_id: 0, node_id: 0, name: self.name() };
        let Some(InboundConnection { mut reader, mut writer, .. }) =
            accept_handshake(stream, &local, &self.client.registry).await?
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
            Ok(()) if request.members == members_to_wire(&self.members) => self.empty_status(),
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

#[cfg(test)]
mod tests;
