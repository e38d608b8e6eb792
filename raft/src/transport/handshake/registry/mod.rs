//! Admission control for peer connections.
//!
//! **Membership.** The handshake proves that the caller knows the cluster ID, which is random and
//! never disclosed in a rejection. In addition, one of the following must hold:
//! - The caller is in the latest membership in this node's log. Learners are included as soon as
//!   the leader has proposed them, and only the leader contacts them before they have that entry
//!   themselves.
//! - The caller is in this node's committed membership. An uncommitted removal may be truncated,
//!   even by the member that it removes.
//! - Nothing has been replicated to this node yet, and the caller is one of the initial members
//!   that the bootstrap node sent with the cluster ID. This lets the first leader reach members
//!   that have no membership yet.
//! - The caller's membership is newer than the committed one of this node, which may have been
//!   offline. Every member that this node knew may have been replaced, and the new members must be
//!   able to reach it.
//!
//! Any other node is rejected, and none of its votes, terms, entries or snapshots reach Raft or the
//! disk. A removed node is rejected once this node knows that its removal is committed. The removed
//! node receives the reason and records which members rejected it; see
//! [`PeerRegistry::rejecting_members`].
//!
//! **Addresses.** Each process advertises its addresses. They take effect immediately, before they
//! are stored in the membership, so all members can move at once as long as one node of each pair
//! can reach the other. The configured address and the address in the current membership are tried
//! as well.
//!
//! **A member cannot act on behalf of another.** It may only request votes for itself, and may only
//! send entries and snapshots under its own leadership. See [`check_candidate`] and
//! [`check_leader`].
//!
//! **One process per member.** Copying a data directory, by cloning a machine or a volume snapshot,
//! creates two processes that vote as the same member. Each startup therefore generates a random
//! *incarnation* number. When an unknown incarnation connects, this node probes the member's listed
//! address. The process that responds there is the member, and any other is rejected. If nothing
//! listens there, the caller is admitted once the previous process's connections have closed or
//! timed out. If the probe times out, the caller is admitted after a delay that exceeds a typical
//! process pause. A restart therefore succeeds, while a copy is rejected as long as the original is
//! running. The copy records that and exits, so that it cannot take over when the original restarts.
//!
//! **Log regression.** A process that is missing entries that its member had acknowledged to this
//! node is rejected from then on, with [`HandshakeRejection::EmptyNode`] carrying the caller's own
//! name. That rejection has no other use at the admission stage. The process records it and exits;
//! see [`crate::store::repair::refusal`].

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hearthdb_monitoring::log_throttle::LogThrottle;
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::types::id_codec::VoteV1;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::StoredMembership;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::transport::frame::{READ_TIMEOUT, invalid_data};
use crate::transport::handshake::client::{
    ConnectError, Connection, connect, handshake_timeout, request_admission,
};
use crate::transport::handshake::message::{
    Channel, HandshakeRejection, HandshakeV1, NodeInfoV1, ProcessV1,
};
use crate::transport::socket::endpoint::Endpoint;
use crate::transport::socket::tls::{PeerIdentity, PeerSecurity};

/// Maximum number of remembered endpoints. Only members that keep changing their addresses reach it.
const ENDPOINTS_MAX: usize = 1024;
/// Maximum number of concurrent connections from one member. A member needs only a few.
const CONNECTIONS_PER_MEMBER_MAX: usize = 64;
/// Maximum distance by which a vote's term may exceed the local term. Each election increments the
/// term by one, so a vote beyond this is corrupt and would exhaust the term space.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// Tracks the process and addresses of each member, and admits or rejects peer connections.
#[derive(Default)]
pub(crate) struct PeerRegistry {
    pub(crate) local_process: ProcessV1,
    /// The peer and HTTP addresses that this process advertises.
    local_addresses: NodeAddresses,
    /// Peer authentication settings. If `None`, anyone who can reach the port is treated as a peer.
    security: Option<Arc<PeerSecurity>>,
    /// One plus the log index of the latest membership in this node's log, or 0 if there is none.
    /// The offset is needed because the first membership has index 0.
    membership_index_plus_one: AtomicU64,
    /// Throttles repeated log messages about peers.
    pub(crate) log_throttle: LogThrottle,
    /// The current process of each member. This and the following mutexes are never held across
    /// an await.
    processes: Mutex<HashMap<u64, watch::Sender<Option<ProcessV1>>>>,
    /// The addresses that each member has advertised.
    advertised_addresses: Mutex<HashMap<u64, NodeAddresses>>,
    /// Name and peer address of each member, from the latest membership in this node's log.
    listed_members: Mutex<HashMap<u64, (String, String)>>,
    /// The address of each member according to this node's configuration, by name.
    configured_addresses: Mutex<HashMap<String, String>>,
    /// The addresses that this process has dialed.
    endpoints: Mutex<HashMap<String, Arc<Endpoint>>>,
    /// Names of the members that reject this node as a non-member, by ID.
    rejected_by: Mutex<BTreeMap<u64, String>>,
    /// For each member whose process appears to have changed, the time at which probes of its
    /// address started timing out.
    unresponsive_since: Mutex<HashMap<u64, Instant>>,
    /// Processes that are missing log entries that their member had acknowledged to this node.
    regressed_processes: Mutex<HashMap<u64, ProcessV1>>,
    /// The reason why a member has refused this process for good, if any.
    refusal: watch::Sender<Option<Refusal>>,
    /// The last call from a cluster that this process does not belong to.
    pub(crate) foreign_call: watch::Sender<Option<ForeignCall>>,
    /// For each member that could not be reached, an address at which another cluster responded.
    foreign_addresses: Mutex<BTreeMap<u64, String>>,
}

/// The finding of the member with this ID that a data directory must not be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    LogRegression { by: u64 },
    Copy { by: u64 },
}

/// A rejected connection from a node of another cluster, which expected a member at this address.
#[derive(Debug, Clone)]
pub(crate) struct ForeignCall {
    /// The name and IP address of the caller.
    pub(crate) caller: String,
    /// See [`PeerRegistry::is_authenticated`].
    pub(crate) is_authenticated: bool,
}

/// The `host:port` addresses of a process. Each is empty if not advertised.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeAddresses {
    pub(crate) peer: String,
    pub(crate) http: String,
}

/// Permit held by each admitted connection from a member.
pub(crate) struct ConnectionPermit {
    current_process: watch::Receiver<Option<ProcessV1>>,
    process: ProcessV1,
}

impl ConnectionPermit {
    /// Resolves when a different process takes over as this member.
    pub(crate) async fn wait_until_superseded(mut self) {
        // The sender is only dropped together with the store.
        drop(self.current_process.wait_for(|known| *known != Some(self.process)).await);
    }
}

impl PeerRegistry {
    /// Creates the registry. Must be called exactly once per startup.
    pub(crate) fn new(
        local_addresses: NodeAddresses,
        security: Option<Arc<PeerSecurity>>,
    ) -> Arc<Self> {
        Arc::new(Self { local_addresses, security, ..Self::default() })
    }

    /// Returns the peer authentication settings, if authentication is enabled.
    pub(crate) fn security(&self) -> Option<&PeerSecurity> {
        self.security.as_deref()
    }

    /// Returns whether `peer` has proved the credentials that this node has, if any.
    pub(crate) fn is_authenticated(&self, peer: &PeerIdentity) -> bool {
        self.security.is_none() || !matches!(peer, PeerIdentity::Anonymous)
    }

    /// Returns whether `peer` may become a member. A port that has yet to be closed is open only to
    /// those that are members already.
    pub(crate) fn may_join(&self, peer: &PeerIdentity) -> bool {
        self.is_authenticated(peer) || self.security().is_some_and(PeerSecurity::admits_anyone)
    }

    /// Returns the addresses at which another cluster has responded since the last call, by the ID
    /// of the member that was expected.
    pub(crate) fn take_foreign_addresses(&self) -> BTreeMap<u64, String> {
        std::mem::take(&mut self.foreign_addresses.lock())
    }

    /// Returns the node info that this process sends to peers.
    pub(crate) fn node_info(&self) -> NodeInfoV1 {
        let NodeAddresses { peer, http } = self.local_addresses.clone();
        let membership = self.membership_index_plus_one.load(Ordering::Relaxed).saturating_sub(1);
        NodeInfoV1 { process: self.local_process, membership, peer, http }
    }

    /// Connects to the member that `handshake` targets, trying `address` and any other known
    /// addresses.
    pub(crate) async fn connect(
        &self,
        address: &str,
        handshake: &HandshakeV1,
    ) -> Result<Connection, ConnectError> {
        let mut connection = self.dial_any(address, handshake).await?;
        let expected_name =
            self.listed_members.lock().get(&handshake.to).map(|(name, _)| name.clone());
        if let Some(name) = expected_name.filter(|name| !connection.peer_identity.allows_name(name))
        {
            return Err(ConnectError::CertificateMismatch { address: address.to_owned(), name });
        }
        let admission =
            request_admission(&self.endpoint(address), &mut connection, &self.node_info()).await;
        if handshake.channel != Channel::Bootstrap {
            self.record_admission_result(handshake.to, admission.as_ref().err());
        }
        admission?;
        if let Some(remote) = &connection.node_info {
            self.set_process(handshake.to, remote.process);
            self.record_advertised_addresses(handshake.to, remote);
        }
        Ok(connection)
    }

    pub(crate) fn endpoint(&self, address: &str) -> Arc<Endpoint> {
        let mut endpoints = self.endpoints.lock();
        if endpoints.len() >= ENDPOINTS_MAX {
            endpoints.clear();
        }
        Arc::clone(endpoints.entry(address.to_owned()).or_insert_with(|| Endpoint::new(address)))
    }

    async fn dial(
        &self,
        address: &str,
        handshake: &HandshakeV1,
    ) -> Result<Connection, ConnectError> {
        connect(&self.endpoint(address), handshake, self.security()).await
    }

    /// Dials all known addresses concurrently, because an unreachable one may take long to fail.
    /// The first successful connection wins.
    async fn dial_any(
        &self,
        address: &str,
        handshake: &HandshakeV1,
    ) -> Result<Connection, ConnectError> {
        let others = match handshake.channel {
            Channel::Bootstrap => Vec::new(),
            _ => self.other_addresses(handshake.to, address),
        };
        // The address may be empty if the member had not advertised one when the caller started.
        let known = std::iter::once(address).filter(|it| !it.is_empty() || others.is_empty());
        let all = known.chain(others.iter().map(String::as_str));
        let mut attempts: FuturesUnordered<_> =
            all.map(|candidate| self.dial(candidate, handshake)).collect();
        let mut errors = Vec::new();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(connection) => return Ok(connection),
                Err(error) => errors.push(error),
            }
        }
        if let Some(error) = errors.iter().find(|error| error.is_cluster_mismatch()) {
            self.foreign_addresses.lock().insert(handshake.to, error.address().to_owned());
        }
        // Report the error for the listed address, which is the one that operators see.
        let listed_position = errors.iter().position(|error| error.address() == address);
        Err(errors.swap_remove(listed_position.unwrap_or(0)))
    }

    /// Returns the known addresses of member `id` other than `address`.
    fn other_addresses(&self, id: u64, address: &str) -> Vec<String> {
        let advertised =
            self.advertised_addresses.lock().get(&id).map(|addresses| addresses.peer.clone());
        let (name, listed) = self.listed_members.lock().get(&id).cloned().unzip();
        let configured = name.and_then(|name| self.configured_addresses.lock().get(&name).cloned());
        let mut others = Vec::new();
        for other in [advertised, listed, configured].into_iter().flatten() {
            if !other.is_empty() && other != address && !others.contains(&other) {
                others.push(other);
            }
        }
        others
    }

    /// Records the members that a starting node knows, and its `initial_cluster`, because they may
    /// all have moved.
    pub(crate) fn record_known_members(&self, members: &[(u64, Member)], configured: &[Member]) {
        let address = |member: &Member| (member.name.clone(), member.peer.clone());
        *self.listed_members.lock() = members.iter().map(|(id, it)| (*id, address(it))).collect();
        *self.configured_addresses.lock() = configured.iter().map(address).collect();
    }

    /// Records the addresses that member `id` advertises.
    pub(crate) fn record_advertised_addresses(&self, id: u64, node_info: &NodeInfoV1) {
        if !node_info.peer.is_empty() {
            let addresses =
                NodeAddresses { peer: node_info.peer.clone(), http: node_info.http.clone() };
            self.advertised_addresses.lock().insert(id, addresses);
        }
    }

    /// Returns the addresses that member `id` has advertised to this process, if any.
    pub(crate) fn advertised_addresses(&self, id: u64) -> Option<NodeAddresses> {
        self.advertised_addresses.lock().get(&id).cloned()
    }

    /// Records the latest membership in this node's log, which is empty if there is none.
    pub(crate) fn record_membership(&self, stored: &StoredMembership) {
        self.membership_index_plus_one
            .store(stored.log_id().map_or(0, |id| id.index + 1), Ordering::Relaxed);
        let listed =
            |(id, member): (&u64, &Member)| (*id, (member.name.clone(), member.peer.clone()));
        *self.listed_members.lock() = stored.nodes().map(listed).collect();
    }

    fn record_admission_result(&self, id: u64, error: Option<&ConnectError>) {
        match error {
            None => drop(self.rejected_by.lock().remove(&id)),
            // A node that has no membership yet may simply be too new for its peers to know.
            Some(ConnectError::Rejected {
                rejection: HandshakeRejection::NotMember { name },
                ..
            }) if self.membership_index_plus_one.load(Ordering::Relaxed) > 0 => {
                self.rejected_by.lock().insert(id, name.clone());
            }
            Some(ConnectError::Rejected {
                rejection: HandshakeRejection::EmptyNode { .. },
                ..
            }) => {
                self.refusal.send_replace(Some(Refusal::LogRegression { by: id }));
            }
            Some(ConnectError::Rejected {
                rejection: HandshakeRejection::DuplicateProcess { .. },
                ..
            }) => {
                self.refusal.send_replace(Some(Refusal::Copy { by: id }));
            }
            Some(_) => {}
        }
    }

    /// Records that the current process of `member`, whose ID is `id`, is missing log entries that
    /// it had acknowledged.
    pub(crate) fn record_log_regression(&self, id: u64, member: &Member) {
        if let Some(process) = self.process(id) {
            self.regressed_processes.lock().insert(id, process);
        }
        if self.log_throttle.should_log(format!("{member} log regression")) {
            tracing::warn!(
                %member,
                "a member is missing log entries that it had acknowledged. Either an older copy \
                 of its data directory was restored or its disk lost data. It is rejected until \
                 it is started with --rejoin"
            );
        }
    }

    /// Waits until a member refuses this process for good.
    pub(crate) async fn wait_for_refusal(&self) -> Refusal {
        let mut refusals = self.refusal.subscribe();
        loop {
            if let Some(refusal) = *refusals.borrow_and_update() {
                return refusal;
            }
            // This cannot fail, because `self` owns the sender.
            drop(refusals.changed().await);
        }
    }

    /// Returns the names of the members whose latest response rejected this node as a non-member.
    pub(crate) fn rejecting_members(&self) -> Vec<String> {
        self.rejected_by.lock().values().cloned().collect()
    }

    /// Clears the recorded rejections. Called when a leader contacts this node, which proves that
    /// it is a member.
    pub(crate) fn clear_rejections(&self) {
        self.rejected_by.lock().clear();
    }

    /// Returns the current process of member `id`, or `None` if it has not sent its node info.
    pub(crate) fn process(&self, id: u64) -> Option<ProcessV1> {
        self.processes.lock().get(&id).and_then(|process| *process.borrow())
    }

    /// Returns whether member `id` has open connections to this node. The kernel closes the
    /// connections of a dead process.
    pub(crate) fn is_connected(&self, id: u64) -> bool {
        self.processes.lock().get(&id).is_some_and(|process| process.receiver_count() > 0)
    }

    /// Returns the peer address of each member that has open connections to this node.
    pub(crate) fn connected_members(&self) -> BTreeMap<u64, String> {
        let advertised = self.advertised_addresses.lock().clone().into_iter();
        advertised.filter(|(id, _)| self.is_connected(*id)).map(|(id, it)| (id, it.peer)).collect()
    }

    /// Returns the highest feature level that member `id` supports, or `None` if it has not
    /// sent its node info.
    pub(crate) fn level_max(&self, id: u64) -> Option<u16> {
        self.process(id).map(|process| process.level_max)
    }

    /// Returns whether member `id` might not support feature level `level`.
    pub(crate) fn may_not_support_level(&self, level: u16, id: u64) -> bool {
        self.level_max(id).unwrap_or(LEVEL_OLDEST) < level
    }

    fn with_process_watch<T>(
        &self,
        id: u64,
        f: impl FnOnce(&watch::Sender<Option<ProcessV1>>) -> T,
    ) -> T {
        let mut known = self.processes.lock();
        f(known.entry(id).or_insert_with(|| watch::Sender::new(None)))
    }

    /// Records a probe result. Returns how long probes of member `id` have been timing out, or
    /// `None` if this one did not.
    fn record_probe(&self, id: u64, timed_out: bool) -> Option<Duration> {
        let mut unresponsive_since = self.unresponsive_since.lock();
        if !timed_out {
            unresponsive_since.remove(&id);
            return None;
        }
        Some(unresponsive_since.entry(id).or_insert_with(Instant::now).elapsed())
    }

    /// Makes `process` the current process of member `id`. Connections from any other process are
    /// closed.
    fn set_process(&self, id: u64, process: ProcessV1) {
        self.with_process_watch(id, |known| {
            known.send_if_modified(|known| known.replace(process) != Some(process))
        });
    }

    /// Decides whether the process in `node_info` may act as `member`.
    ///
    /// # Errors
    /// Fails if that cannot be determined yet, in which case the caller retries.
    pub(crate) async fn admit(
        &self,
        id: u64,
        member: &Member,
        node_info: &NodeInfoV1,
        probe: &HandshakeV1,
    ) -> io::Result<Result<ConnectionPermit, HandshakeRejection>> {
        let process = node_info.process;
        if self.regressed_processes.lock().get(&id) == Some(&process) {
            return Ok(Err(HandshakeRejection::EmptyNode { name: member.name.clone() }));
        }
        if self.with_process_watch(id, |known| *known.borrow() != Some(process)) {
            // The probe must end while the caller still waits for admission.
            let timeout = handshake_timeout(&self.endpoint(&member.peer)) / 2;
            let probed = tokio::time::timeout(timeout, self.dial(&member.peer, probe)).await;
            let timed_out = probed
                .as_ref()
                .map_or(true, |remote| matches!(remote, Err(error) if error.is_timeout()));
            let unresponsive_for = self.record_probe(id, timed_out);
            match probed {
                Ok(Ok(remote))
                    if remote
                        .node_info
                        .as_ref()
                        .is_some_and(|remote| remote.process == process) => {}
                Ok(Ok(_)) => {
                    return Ok(Err(HandshakeRejection::DuplicateProcess {
                        address: member.peer.clone(),
                    }));
                }
                Ok(Err(_)) | Err(_)
                    if self.with_process_watch(id, |known| known.receiver_count() > 0) =>
                {
                    return Err(io::Error::other(
                        "another process of this member may still be connected",
                    ));
                }
                // A running host responds or refuses the connection. Treat timeouts as a dead
                // process only once they outlast a typical pause.
                Ok(Err(_)) | Err(_) if unresponsive_for.is_some_and(|time| time < READ_TIMEOUT) => {
                    return Err(io::Error::other(
                        "another process of this member may only be paused",
                    ));
                }
                Ok(Err(_)) | Err(_) if has_moved(node_info, member) => {
                    tracing::info!(
                        %member,
                        to = node_info.peer,
                        "a member has changed its address"
                    );
                }
                Ok(Err(_)) | Err(_) => {
                    if self.log_throttle.should_log(format!("{member} unreachable")) {
                        tracing::warn!(
                            %member,
                            "a member connected but is not reachable at its own address. Check \
                             its peer_advertise"
                        );
                    }
                }
            }
            self.set_process(id, process);
        }
        self.record_advertised_addresses(id, node_info);
        let permit = self.with_process_watch(id, |known| {
            (known.receiver_count() < CONNECTIONS_PER_MEMBER_MAX)
                .then(|| ConnectionPermit { current_process: known.subscribe(), process })
        });
        permit.map(Ok).ok_or_else(|| {
            io::Error::other(format!(
                "{member} already has the maximum of {CONNECTIONS_PER_MEMBER_MAX} open connections"
            ))
        })
    }
}

/// Returns whether the caller advertises a peer address other than the one in the membership.
fn has_moved(caller: &NodeInfoV1, member: &Member) -> bool {
    !caller.peer.is_empty() && caller.peer != member.peer
}

/// Validates a request from member `from` for `vote`. `current` is this node's current vote.
///
/// # Errors
/// Returns `InvalidData` if the vote is for another node, or has a term that no election could have
/// reached.
pub(crate) fn check_candidate(from: u64, vote: VoteV1, current: VoteV1) -> io::Result<()> {
    if vote.committed {
        return Err(invalid_data(format!(
            "node {from} requested a vote that is already committed"
        )));
    }
    check_sender_vote(from, vote, current)
}

/// Validates the claim of member `from` to be the leader under `vote`. `current` is this node's
/// current vote.
///
/// # Errors
/// Same as [`check_candidate`].
pub(crate) fn check_leader(from: u64, vote: VoteV1, current: VoteV1) -> io::Result<()> {
    if !vote.committed {
        return Err(invalid_data(format!("node {from} acts as leader with an uncommitted vote")));
    }
    check_sender_vote(from, vote, current)
}

fn check_sender_vote(from: u64, vote: VoteV1, current: VoteV1) -> io::Result<()> {
    if vote.node_id != from {
        return Err(invalid_data(format!(
            "node {from} sent a vote that belongs to node {}",
            vote.node_id
        )));
    }
    check_term(vote, current.term)
}

/// Checks that the term of `vote` is plausible for a node whose current term is `term`.
///
/// # Errors
/// Returns `InvalidData` for a term that no election could have reached.
pub(crate) fn check_term(vote: VoteV1, term: u64) -> io::Result<()> {
    if vote.term > term.saturating_add(TERMS_AHEAD_MAX) {
        return Err(invalid_data(format!(
            "term {} is implausibly far ahead of the current term {term}",
            vote.term
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
