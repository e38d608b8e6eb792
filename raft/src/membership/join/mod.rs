//! The protocol by which an empty node joins an existing cluster.
//!
//! **Protocol.** The node contacts any member and is redirected to the leader.
//! 1. *Reserve.* The leader reserves a member ID by adding a learner marked `reserved`. The node
//!    persists the reservation but does not participate in Raft yet. Every request without a
//!    reservation gets a new ID, even if one is already reserved under the same name.
//! 2. *Claim.* The node repeats the request with its reserved ID. The leader replicates the claim
//!    and only then confirms it. The node persists its identity and starts Raft.
//!
//! **A node never participates a second time with an empty disk.** It would have lost its persisted
//! vote and its log. A claim is confirmed only to the node that has the reservation on disk, and
//! the node persists the reservation before participating. A crash at any point only repeats a
//! step.
//!
//! A node with the name and the peer address of a member is that member without its disk, and
//! replaces it. Only a leader with a quorum can reserve an ID, so the others have every acknowledged
//! write.
//!
//! Any node that is accepted on the peer port can join. See [`crate::transport::socket::tls`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hearth_state::command::level::LEVEL_OLDEST;
use hearth_state::types::join_message::{JoinRequest, JoinResponse, ReservationV1};
use hearth_state::types::member::{Member, Role, UNNAMED_MEMBER_PREFIX};
use hearth_state::types::member_change::cluster_feature_level;
use hearth_state::types::member_change_error::ChangeError;
use hearth_state::types::raft::Membership;
use hearth_storage::disk::data_dir::{DataDir, Identity};
use tokio::time::Instant;

use crate::membership::bootstrap::policy::{BootstrapError, WAIT_LOG_INTERVAL};
use crate::membership::plan::{Members, MembershipView};
use crate::membership::reconfiguration::MembershipManager;
use crate::transport::handshake::client::is_same_cluster;
use crate::transport::handshake::message::{Channel, HandshakeV1, LocalIdentity};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::handshake::server::serve_handshakes;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::rpc::single_call;
use crate::transport::socket::tcp::TcpListener;

/// Delay before contacting the next member.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Time for which a member must be unreachable before a node at another address may replace it
/// under the same name. It exceeds a typical pause of a process or virtual machine.
const MEMBER_PAUSE_MAX: Duration = Duration::from_secs(15);

impl MembershipManager {
    /// Handles a join request, responding by `deadline`.
    pub(crate) async fn handle_join(
        &self,
        cluster_id: u128,
        request: JoinRequest,
        deadline: Instant,
    ) -> JoinResponse {
        match self.try_join(&request, deadline).await {
            Ok((id, is_claimed)) => {
                let Ok(view) = self.view() else {
                    return JoinResponse::RetryLater("the leader has changed".to_owned());
                };
                let members =
                    view.members.all.into_iter().map(|(id, member)| (id, member.into())).collect();
                let reservation = ReservationV1 { cluster_id, id, members };
                if is_claimed {
                    JoinResponse::Claimed(reservation)
                } else {
                    JoinResponse::Reserved(reservation)
                }
            }
            Err(ChangeError::NotLeader(leader)) => {
                match leader.and_then(|id| self.peer_address(id)) {
                    Some(address) => JoinResponse::Redirect(address),
                    None => JoinResponse::RetryLater("there is no leader".to_owned()),
                }
            }
            Err(rejection @ (ChangeError::InProgress(_) | ChangeError::OutcomeUnknown(_))) => {
                JoinResponse::RetryLater(rejection.to_string())
            }
            Err(rejection) => JoinResponse::Rejected(rejection),
        }
    }

    /// Returns the reserved member ID and whether it has now been claimed.
    async fn try_join(
        &self,
        request: &JoinRequest,
        deadline: Instant,
    ) -> Result<(u64, bool), ChangeError> {
        let description = format!("join {}", request.name);
        let change_guard = self.lock_changes(&description, deadline).await?;
        // Take the view under the lock, because another node with this name may have just sent a
        // request.
        let view = self.view()?;
        // The node acts on the response for good, but a previous leader's change may be truncated.
        if !self.is_committed(&view) {
            return Err(ChangeError::InProgress("committing the previous change".to_owned()));
        }
        let cluster_level = cluster_feature_level(view.members.all.values());
        if request.level < cluster_level {
            let reason = format!(
                "the cluster is at feature level {cluster_level}, but {} supports at most {}",
                request.name, request.level
            );
            return Err(ChangeError::LevelTooLow(format!("{reason}: upgrade it first")));
        }
        let undelivered = || self.undelivered_ids.lock();
        let Some(id) = request.reserved_id else {
            // Reuse an undelivered reservation. Otherwise a slow cluster would create a new one for
            // every retry.
            if let Some(id) = take_undelivered(&mut undelivered(), &view, &request.name) {
                return Ok((id, false));
            }
            let request = &replacing_former_self(&view, request);
            // Validate first, so that a rejected request does not consume a log entry.
            plan_reservation(&view, request, 0)?;
            self.check_replaced_member_stopped(&view, request, deadline).await?;
            let id = match find_unnamed(&view, request) {
                // No node has received this ID yet, because that renames the member.
                Some((id, _)) => id,
                None => self.allocate_member_id(deadline).await?,
            };
            let result = self
                .replicate_membership(
                    change_guard,
                    &view,
                    plan_reservation(&view, request, id)?,
                    deadline,
                )
                .await;
            if let Err(ChangeError::OutcomeUnknown(_)) = result {
                undelivered().insert(id);
            }
            return result.map(|_| (id, false));
        };
        if let Some(next) = plan_claim(&view, request, id)? {
            self.replicate_membership(change_guard, &view, next, deadline).await?;
            tracing::info!(id, "membership changed: {description}");
        }
        Ok((id, true))
    }

    /// Rejects a node that would replace a running member with the same name, which indicates a
    /// copied configuration.
    async fn check_replaced_member_stopped(
        &self,
        view: &MembershipView,
        request: &JoinRequest,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        let replaced = request.replaces.as_deref().and_then(|member| view.find_member(member).ok());
        let Some(id) = replaced.filter(|id| view.members.all[id].name == request.name) else {
            return Ok(());
        };
        if self.fresh_view(deadline).await?.reachable.contains(&id) {
            let Member { name, peer, .. } = &view.members.all[&id];
            return Err(ChangeError::Impossible(format!(
                "member {name} is running at {peer}. Give this node another name, or stop that \
                 member first"
            )));
        }
        // The member has either just stopped or is responding slowly. The joining node retries
        // until the leader can tell which. A node with the member's own address need not outwait a
        // pause: it receives no data, and so replaces nothing, while the member holds that address.
        let may_be_paused = view.members.all[&id].peer != request.peer
            && self.unreachable_for(id) < MEMBER_PAUSE_MAX;
        if may_be_paused || self.view()?.reachable.contains(&id) {
            return Err(ChangeError::InProgress(format!(
                "checking that member {} has stopped",
                request.name
            )));
        }
        Ok(())
    }
}

/// Returns whether the new member `id` is in `membership`, and no quorum depends on a member that
/// it replaces. A joint configuration still needs a majority of the old voters.
pub(crate) fn has_taken_over(membership: &Membership, id: u64) -> bool {
    let is_swapping = matches!(&membership.get_joint_config()[..],
        [old, new] if new.contains(&id) && !old.contains(&id) && !old.is_subset(new));
    !is_swapping && membership.get_node(&id).is_some_and(|member| member.replaces.is_none())
}

/// Removes from `undelivered` and returns an ID that is reserved for `name` but was never delivered
/// to a node. Also drops IDs that are no longer in the membership.
fn take_undelivered(
    undelivered: &mut BTreeSet<u64>,
    view: &MembershipView,
    name: &str,
) -> Option<u64> {
    let is_reusable = |id: &u64| {
        view.members.all.get(id).is_some_and(|member| member.reserved && member.name == name)
    };
    let id = undelivered.iter().copied().find(is_reusable);
    undelivered.retain(|other| Some(*other) != id && view.members.all.contains_key(other));
    id
}

/// Returns `request`, changed to take the place and the role of the member that has the node's name
/// and address, if any. If that member has yet to replace another, the node does so instead.
fn replacing_former_self(view: &MembershipView, request: &JoinRequest) -> JoinRequest {
    let former_self = view.members.all.values().find(|member| {
        !member.reserved && member.name == request.name && member.peer == request.peer
    });
    let Some(Member { name, role, replaces, .. }) = former_self else {
        return request.clone();
    };
    let replaces = Some(replaces.map_or_else(|| name.clone(), |id| view.member_name(id)));
    JoinRequest { replaces, role: *role, ..request.clone() }
}

/// Returns the ID and role of the unnamed member at the address of `request`.
fn find_unnamed(view: &MembershipView, request: &JoinRequest) -> Option<(u64, Role)> {
    let mut members = view.members.all.iter();
    let found = members.find(|(_, member)| member.is_unnamed() && member.peer == request.peer);
    found.map(|(id, member)| (*id, member.role))
}

/// Returns the membership with `new_id` reserved for the node that sent `request`.
///
/// Any unclaimed reservation under the same name is superseded. Another node may have that ID on
/// its disk, and if two nodes shared an ID, each could vote without knowing how the other voted.
fn plan_reservation(
    view: &MembershipView,
    request: &JoinRequest,
    new_id: u64,
) -> Result<Members, ChangeError> {
    let JoinRequest { name, peer, role, replaces, .. } = request;
    if name.starts_with(UNNAMED_MEMBER_PREFIX) {
        let reason = format!("the prefix {UNNAMED_MEMBER_PREFIX} is reserved. Choose another name");
        return Err(ChangeError::Invalid { field: "name".to_owned(), reason });
    }
    if let Some((id, role)) = find_unnamed(view, request) {
        let mut view = view.clone();
        view.members.all.remove(&id);
        return view.with_reserved_member(name, peer, role, replaces.as_deref(), new_id);
    }
    let existing_reservation =
        view.members.all.iter().find(|(_, member)| member.reserved && member.name == *name);
    let Some((id, reserved)) = existing_reservation else {
        // The node's previous incarnation may already have been removed.
        let replaces =
            replaces.as_deref().filter(|old| *old != *name || view.find_member(old).is_ok());
        return view.with_reserved_member(name, peer, *role, replaces, new_id);
    };
    if let Some(old) = replaces.as_deref().filter(|old| old != name)
        && Some(view.find_member(old)?) != reserved.replaces
    {
        let planned = reserved.replaces.map_or("no member".to_owned(), |id| view.member_name(id));
        return Err(ChangeError::Impossible(format!(
            "{name} was added to replace {planned}, not {old}. Omit --replace, or first run \
             `hearth cluster remove {name}`"
        )));
    }
    let mut next = view.members.clone();
    next.all.remove(id);
    // Keep the reservation's settings, which an operator may have chosen.
    next.all.insert(new_id, reserved.clone());
    next.redirect_replacements(*id, Some(new_id));
    Ok(next)
}

/// Returns the membership after the node that sent `request` claims its persisted reservation `id`,
/// or `None` if it has already claimed it.
fn plan_claim(
    view: &MembershipView,
    request: &JoinRequest,
    id: u64,
) -> Result<Option<Members>, ChangeError> {
    let Some(reserved) = view.members.all.get(&id) else {
        return Err(view.unknown_member_error(&id.to_string()));
    };
    if !reserved.reserved {
        if reserved.peer != request.peer {
            let reason =
                format!("member ID {id} was already claimed by the node at {}", reserved.peer);
            return Err(ChangeError::Impossible(reason));
        }
        // The node missed the response and is retrying.
        return Ok(None);
    }
    view.check_address_unused(&request.peer, &[Some(id), reserved.replaces])?;
    let (peer, http) = (request.peer.clone(), request.http.clone());
    // The node is a permanent learner if either the reservation or its own configuration says so.
    let role = if request.role == Role::Learner { Role::Learner } else { reserved.role };
    let mut next = view.members.clone();
    next.all.insert(id, Member { peer, http, role, reserved: false, ..reserved.clone() });
    Ok(Some(next))
}

/// Formats a join rejection for the operator.
fn describe_rejection(rejection: &ChangeError, request: &JoinRequest) -> String {
    match (rejection, request.reserved_id) {
        (ChangeError::UnknownMember { .. }, Some(id)) => format!(
            "member ID {id} was removed or superseded by another instance of {}. Delete the \
             contents of data_dir and restart to get a new ID",
            request.name
        ),
        _ => rejection.to_string(),
    }
}

/// The joining node's side of the protocol.
pub(crate) struct JoinClient {
    pub(crate) dir: Arc<DataDir>,
    /// The join request to send.
    pub(crate) request: JoinRequest,
    /// Peer addresses of known members, as `host:port`.
    pub(crate) addresses: Vec<String>,
    /// The reservation persisted before the last restart, if any.
    pub(crate) reservation: Option<Identity>,
    pub(crate) registry: Arc<PeerRegistry>,
}

impl JoinClient {
    /// Retries until this node is a member, then persists its identity. Until then, responds to
    /// peer handshakes as an empty node.
    ///
    /// # Errors
    /// Returns [`BootstrapError::JoinRejected`] if the cluster permanently rejects the node, or a
    /// disk error.
    pub(crate) async fn run(self, listener: &TcpListener) -> Result<Identity, BootstrapError> {
        let local = LocalIdentity { cluster_id: 0, node_id: 0, name: &self.request.name };
        tokio::select! {
            joined = self.request_until_joined() => joined,
            never = serve_handshakes(listener, &local, &self.registry) => match never {},
        }
    }

    async fn request_until_joined(&self) -> Result<Identity, BootstrapError> {
        let known_peers =
            self.reservation.iter().flat_map(|reservation| &reservation.initial_members);
        let known_peers = known_peers
            .filter(|(_, member)| member.name != self.request.name)
            .map(|(_, member)| member.peer.clone());
        let addresses: Vec<String> = self.addresses.iter().cloned().chain(known_peers).collect();
        tracing::info!(
            members = addresses.join(","),
            "data_dir is empty; requesting to join the cluster"
        );
        let (mut reservation, mut leader, mut attempt) = (self.reservation.clone(), None, 0);
        let mut last_warning = Instant::now();
        loop {
            let address =
                leader.take().or_else(|| addresses.get(attempt % addresses.len().max(1)).cloned());
            let Some(address) = address else {
                return Err(BootstrapError::JoinRejected(
                    "no member address is configured. Set join to the peer address of a member"
                        .to_owned(),
                ));
            };
            attempt += 1;
            let request = JoinRequest {
                reserved_id: reservation.as_ref().map(|reservation| reservation.node_id),
                ..self.request.clone()
            };
            let blocked_by = match self.send_request(&address, request.clone()).await {
                Ok(JoinResponse::Redirect(address)) => {
                    let reason = format!("redirected to the leader at {address}");
                    leader = Some(address);
                    reason
                }
                Ok(JoinResponse::Reserved(granted)) => {
                    // An identity that lists its own node as not yet joined is an unclaimed
                    // reservation.
                    let pending_members = vec![granted.id];
                    reservation = Some(self.persist_identity(granted, pending_members).await?);
                    leader = Some(address);
                    continue;
                }
                Ok(JoinResponse::Claimed(granted))
                    if reservation
                        .as_ref()
                        .is_some_and(|identity| matches_reservation(identity, &granted)) =>
                {
                    let identity = self.persist_identity(granted, Vec::new()).await?;
                    let cluster_id = format!("{:032x}", identity.cluster_id);
                    tracing::info!(cluster_id, id = identity.node_id, "joined the cluster");
                    return Ok(identity);
                }
                Ok(JoinResponse::Claimed(_)) => {
                    "the reserved member ID belongs to a different cluster".to_owned()
                }
                Ok(JoinResponse::Rejected(rejection)) => {
                    return Err(BootstrapError::JoinRejected(describe_rejection(
                        &rejection, &request,
                    )));
                }
                Ok(JoinResponse::RetryLater(reason)) => format!("{address}: {reason}"),
                Err(error) => error.to_string(),
            };
            if last_warning.elapsed() >= WAIT_LOG_INTERVAL {
                last_warning = Instant::now();
                tracing::warn!(blocked_by, "waiting to join the cluster");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Requests a member ID through `addresses` without writing it to disk, and returns the leader's
    /// decision.
    ///
    /// # Errors
    /// Returns the last failure if no leader decided within `timeout`.
    pub(crate) async fn request_reservation(
        &self,
        addresses: &[String],
        timeout: Duration,
    ) -> Result<Result<Identity, ChangeError>, String> {
        let deadline = Instant::now() + timeout;
        let (mut leader, mut reason) = (None, String::new());
        let mut is_redirected = false;
        for address in addresses.iter().cycle() {
            // Follow the first redirect in any case, or a slow link would never reach the leader.
            if Instant::now() >= deadline && (leader.is_none() || is_redirected) {
                break;
            }
            is_redirected = leader.is_some();
            let address = leader.take().unwrap_or_else(|| address.clone());
            reason = match self.send_request(&address, self.request.clone()).await {
                Ok(JoinResponse::Reserved(reservation) | JoinResponse::Claimed(reservation)) => {
                    let pending_members = vec![reservation.id];
                    return Ok(Ok(self.build_identity(reservation, pending_members)));
                }
                Ok(JoinResponse::Rejected(rejection)) => return Ok(Err(rejection)),
                Ok(JoinResponse::Redirect(address)) => {
                    leader = Some(address.clone());
                    format!("the leader at {address} is not responding")
                }
                Ok(JoinResponse::RetryLater(reason)) => format!("{address}: {reason}"),
                Err(error) => error.to_string(),
            };
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(reason)
    }

    /// Returns whether the leader confirms within `timeout` that the member `identity` has been
    /// removed.
    pub(crate) async fn is_removed(&self, identity: &Identity, timeout: Duration) -> bool {
        let request = JoinRequest { reserved_id: Some(identity.node_id), ..self.request.clone() };
        // Query all members concurrently, so that one that hangs cannot use up the timeout.
        let mut queries: FuturesUnordered<_> = self
            .addresses
            .iter()
            .map(|address| self.query_removed(address, identity, &request))
            .collect();
        let first_result = async {
            while let Some(response) = queries.next().await {
                if let Some(is_removed) = response {
                    return is_removed;
                }
            }
            false
        };
        tokio::time::timeout(timeout, first_result).await.unwrap_or(false)
    }

    /// Returns whether the leader, reached through the node at `address`, no longer knows the
    /// member ID in `request`. Returns `None` if that node does not respond or is not in the
    /// cluster of `identity`.
    async fn query_removed(
        &self,
        address: &str,
        identity: &Identity,
        request: &JoinRequest,
    ) -> Option<bool> {
        let (cluster_id, id) = (identity.cluster_id, identity.node_id);
        let handshake = HandshakeV1::new(Channel::Control, cluster_id, id, &identity.name, 0);
        if is_same_cluster(&self.registry.connect(address, &handshake).await) != Some(true) {
            return None;
        }
        let mut leader = None;
        loop {
            let redirect = leader.take();
            match self.send_request(redirect.as_deref().unwrap_or(address), request.clone()).await {
                Ok(JoinResponse::Rejected(rejection)) => {
                    return Some(matches!(rejection, ChangeError::UnknownMember { .. }));
                }
                Ok(JoinResponse::Claimed(_)) => return Some(false),
                Ok(JoinResponse::Reserved(_)) => return None,
                Ok(JoinResponse::Redirect(address)) => leader = Some(address),
                Ok(JoinResponse::RetryLater(_)) => {}
                Err(_) if redirect.is_none() => return None,
                // The presumed leader is unreachable, but a new one may be elected soon.
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send_request(
        &self,
        address: &str,
        request: JoinRequest,
    ) -> Result<JoinResponse, CallError> {
        let handshake = HandshakeV1::new(Channel::Bootstrap, 0, 0, &self.request.name, 0);
        match single_call::call(address, &handshake, &self.registry, &RequestV1::Join(request))
            .await?
        {
            (ResponseV1::Join(response), _) => Ok(response),
            (ResponseV1::Failed(reason), _) => {
                Err(CallError::NoResponse(format!("{address}: {reason}")))
            }
            (other, _) => {
                Err(CallError::NoResponse(format!("{address}: unexpected response: {other:?}")))
            }
        }
    }

    async fn persist_identity(
        &self,
        reservation: ReservationV1,
        pending_members: Vec<u64>,
    ) -> Result<Identity, BootstrapError> {
        let identity = self.build_identity(reservation, pending_members);
        self.dir.write_identity_async(&identity).await?;
        Ok(identity)
    }

    /// Builds this node's identity from `reservation`.
    fn build_identity(&self, reservation: ReservationV1, pending_members: Vec<u64>) -> Identity {
        let members = reservation.members.into_iter();
        Identity {
            cluster_id: reservation.cluster_id,
            node_id: reservation.id,
            name: self.request.name.clone(),
            initial_members: members.map(|(id, member)| (id, member.into())).collect(),
            pending_members,
            // Use the oldest feature level, so that the node can be downgraded until the cluster's
            // level is raised.
            feature_level: LEVEL_OLDEST,
        }
    }
}

fn matches_reservation(identity: &Identity, reservation: &ReservationV1) -> bool {
    (identity.cluster_id, identity.node_id) == (reservation.cluster_id, reservation.id)
}

#[cfg(test)]
mod tests;
