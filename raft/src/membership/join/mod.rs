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

pub(crate) mod client;
mod discovery;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::types::member::{
    Member, MemberRole, UNNAMED_MEMBER_PREFIX, cluster_feature_level,
};
use hearthdb_state::types::raft::Membership;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::membership::plan::{Members, MembershipView};
use crate::membership::reconfiguration::{BACKGROUND_CHANGE_TIMEOUT, MembershipManager};
use crate::messages::join::{JoinRequest, JoinResponse, ReservationV1};
use crate::messages::member_change_error::ChangeError;

/// Time for which a member must be unreachable before a node at another address may replace it
/// under the same name. It exceeds a typical pause of a process or virtual machine.
const MEMBER_PAUSE_MAX: Duration = Duration::from_secs(15);

impl MembershipManager {
    /// Handles a join request, responding by `deadline`.
    pub(crate) async fn handle_join(
        self: &Arc<Self>,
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
                if self.view().is_ok_and(|view| view.has_quorum()) {
                    JoinResponse::InProgress(rejection.to_string())
                } else {
                    JoinResponse::RetryLater("the leader has no quorum".to_owned())
                }
            }
            Err(rejection) => JoinResponse::Rejected(rejection),
        }
    }

    /// Returns the reserved member ID and whether it has now been claimed.
    async fn try_join(
        self: &Arc<Self>,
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
            let request = replacing_former_self(&view, request);
            // Validate first, so that a rejected request does not consume a log entry.
            plan_reservation(&view, &request, 0)?;
            self.check_replaced_member_stopped(&view, &request, deadline).await?;
            // On a slow disk, this outlasts the request, and a later one collects the ID.
            let task = tokio::spawn(Arc::clone(self).reserve(change_guard, view, request));
            return match tokio::time::timeout_at(deadline, task).await {
                Ok(Ok(Ok(id))) if undelivered().remove(&id) => Ok((id, false)),
                Ok(Ok(Err(error))) => Err(error),
                _ => Err(ChangeError::InProgress(description)),
            };
        };
        if let Some(next) = plan_claim(&view, request, id)? {
            self.replicate_membership(change_guard, &view, next, deadline).await?;
            tracing::info!(id, "membership changed: {description}");
        }
        Ok((id, true))
    }

    /// Replicates a reservation for `request`, and records its ID as undelivered.
    async fn reserve(
        self: Arc<Self>,
        change_guard: OwnedMutexGuard<()>,
        view: MembershipView,
        request: JoinRequest,
    ) -> Result<u64, ChangeError> {
        let deadline = Instant::now() + BACKGROUND_CHANGE_TIMEOUT;
        let id = match find_unnamed(&view, &request) {
            // No node has received this ID yet, because that renames the member.
            Some((id, _)) => id,
            None => self.allocate_member_id(deadline).await?,
        };
        let next = plan_reservation(&view, &request, id)?;
        self.undelivered_ids.lock().insert(id);
        self.replicate_membership(change_guard, &view, next, deadline).await.map(|_| id)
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
fn find_unnamed(view: &MembershipView, request: &JoinRequest) -> Option<(u64, MemberRole)> {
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
    let role =
        if request.role == MemberRole::Learner { MemberRole::Learner } else { reserved.role };
    let mut next = view.members.clone();
    next.all.insert(id, Member { peer, http, role, reserved: false, ..reserved.clone() });
    Ok(Some(next))
}

#[cfg(test)]
mod tests;
