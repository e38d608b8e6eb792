//! Validates membership changes and computes the resulting membership.
//!
//! This module performs no I/O. It maps the leader's view of the cluster and a request to the next
//! membership.
//!
//! **Fault tolerance** is the number of reachable voters minus the quorum size. A change that
//! lowers it while a voter is down, or that results in two voters, is rejected unless the caller
//! accepts the named risk.

use std::collections::{BTreeMap, BTreeSet};

use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::types::member::{Member, MemberRole, cluster_feature_level};
use hearthdb_state::types::raft::{LogId, Membership};

use crate::messages::member_change::{Change, ChangeRequest, MemberSummary, quorum};
use crate::messages::member_change_error::{ChangeError, Risk};
use crate::transport::handshake::registry::NodeAddresses;

/// Maximum number of members, including learners and reserved members.
const MEMBERS_MAX: usize = 64;
/// Maximum length of a `host:port` address, in bytes.
const ADDRESS_BYTES_MAX: usize = 255 + 6;

/// The leader's view of the members and their health.
#[derive(Debug, Clone)]
pub(super) struct MembershipView {
    /// The leader's own ID.
    pub(super) leader: u64,
    /// Log ID of the entry that established `members`.
    pub(super) membership_log_id: Option<LogId>,
    pub(super) members: Members,
    /// Members that responded to the leader recently, including the leader itself.
    pub(super) reachable: BTreeSet<u64>,
    /// Addresses advertised by reachable members, where known.
    pub(super) advertised_addresses: BTreeMap<u64, NodeAddresses>,
    /// Number of log entries by which each member lags.
    pub(super) lag_entries: BTreeMap<u64, u64>,
    /// Members that may not support the latest feature level.
    pub(super) outdated_members: BTreeSet<u64>,
}

/// All members of the cluster, and the subset that votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Members {
    pub(super) voters: BTreeSet<u64>,
    pub(super) all: BTreeMap<u64, Member>,
}

impl Members {
    /// Makes the members that replace `old` replace `new` instead, or nobody.
    pub(super) fn redirect_replacements(&mut self, old: u64, new: Option<u64>) {
        for member in self.all.values_mut() {
            if member.replaces == Some(old) {
                member.replaces = new;
            }
        }
    }

    /// Returns whether another member has the same peer address as `member`, whose ID is `id`. The
    /// member that it replaces is ignored.
    fn shares_address(&self, id: u64, member: &Member) -> bool {
        let mut others =
            self.all.iter().filter(|(other, _)| **other != id && Some(**other) != member.replaces);
        others.any(|(_, other)| other.peer == member.peer)
    }
}

impl From<&Membership> for Members {
    /// For a joint configuration, uses the target voter set.
    fn from(membership: &Membership) -> Self {
        Self {
            voters: membership.get_joint_config().last().cloned().unwrap_or_default(),
            all: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
        }
    }
}

/// A member that advertises another member's peer address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AddressConflict {
    pub(super) name: String,
    /// The conflicting address.
    pub(super) peer: String,
    /// Name of the other member.
    pub(super) other_name: String,
}

/// The action that carries out a change request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChangePlan {
    /// Replicate this membership.
    Reconfigure(Members),
    /// Transfer leadership to this voter, or to the most up-to-date one if `None`.
    TransferLeadership(Option<u64>),
    /// Like `Reconfigure`, but the leader would no longer be a voter, so leadership must be
    /// transferred first.
    ReconfigureAfterTransfer(Members),
}

/// Returns how many more voter failures the cluster can tolerate. Negative if it has no quorum.
fn fault_tolerance(voters: &BTreeSet<u64>, reachable: &BTreeSet<u64>) -> i64 {
    let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    count(voters.intersection(reachable).count()) - count(quorum(voters.len()))
}

impl MembershipView {
    /// Summarizes `members` for display.
    pub(super) fn member_summaries(&self, members: &Members) -> Vec<MemberSummary> {
        let summary = |(id, member): (&u64, &Member)| MemberSummary {
            id: *id,
            name: member.name.clone(),
            is_voter: members.voters.contains(id),
            is_reachable: self.reachable.contains(id),
        };
        members.all.iter().map(summary).collect()
    }

    /// Returns whether a majority of the voters is reachable.
    pub(super) fn has_quorum(&self) -> bool {
        fault_tolerance(&self.members.voters, &self.reachable) >= 0
    }

    /// Returns whether `id` is reachable and lags by at most `lag_max` entries.
    pub(super) fn has_caught_up(&self, id: u64, lag_max: u64) -> bool {
        self.reachable.contains(&id) && self.lag_entries.get(&id).is_some_and(|lag| *lag <= lag_max)
    }

    /// Looks up a member by name or ID. If two members share the name, returns the one that is
    /// being replaced.
    ///
    /// IDs are decimal, but etcdctl prints them in hexadecimal. An ID that could be either is
    /// rejected, unless a leading `+` marks it as decimal.
    pub(super) fn find_member(&self, member: &str) -> Result<u64, ChangeError> {
        let all = &self.members.all;
        let by_name = all.iter().filter(|(_, known)| known.name == member);
        if let Some((id, _)) = by_name.min_by_key(|(id, known)| (known.replaces.is_some(), **id)) {
            return Ok(*id);
        }
        let id = member.parse().ok().filter(|id| all.contains_key(id));
        let id = id.ok_or_else(|| self.unknown_member_error(member))?;
        if let Ok(hexadecimal) = u64::from_str_radix(member, 16)
            && hexadecimal != id
            && !member.starts_with('+')
            && (member.starts_with('0') || all.contains_key(&hexadecimal))
        {
            let reason = format!(
                "{member:?} is ambiguous: it is ID {id}, or ID {hexadecimal} if it is from \
                 etcdctl. Use the member's name"
            );
            return Err(ChangeError::Invalid { field: "member".to_owned(), reason });
        }
        Ok(id)
    }

    /// Builds the error for an unknown `member`.
    pub(super) fn unknown_member_error(&self, member: &str) -> ChangeError {
        let members = self.members.all.values().map(|member| member.name.as_str());
        ChangeError::UnknownMember {
            member: member.to_owned(),
            members: members.collect::<Vec<_>>().join(", "),
        }
    }

    pub(super) fn member_name(&self, id: u64) -> String {
        self.members.all.get(&id).map_or_else(|| format!("node {id}"), |member| member.name.clone())
    }

    /// Plans `request`. If it adds a member, that member gets the ID `new_id`.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] if the change is invalid, has no effect, or carries a risk that
    /// was not accepted.
    pub(super) fn plan(
        &self,
        request: &ChangeRequest,
        new_id: u64,
        lag_max: u64,
    ) -> Result<ChangePlan, ChangeError> {
        let mut next = self.members.clone();
        match &request.change {
            Change::Add { name, peer, role, replaces } => {
                // A new member does not vote yet, so the voter checks do not apply.
                let replaces = replaces.as_deref();
                return self
                    .with_reserved_member(name, peer, *role, replaces, new_id)
                    .map(ChangePlan::Reconfigure);
            }
            Change::Promote { member } => {
                let id = self.find_member(member)?;
                let target = &self.members.all[&id];
                if next.voters.contains(&id) {
                    return Err(ChangeError::NoEffect(format!(
                        "{} is already a voter",
                        target.name
                    )));
                }
                if target.reserved || !self.reachable.contains(&id) {
                    return Err(ChangeError::Unreachable { member: target.name.clone() });
                }
                if !self.has_caught_up(id, lag_max) {
                    let lag_entries = self.lag_entries.get(&id).copied().unwrap_or(u64::MAX);
                    return Err(ChangeError::NotCaughtUp {
                        member: target.name.clone(),
                        lag_entries,
                        lag_max,
                    });
                }
                next.voters.insert(id);
                if let Some(member) = next.all.get_mut(&id) {
                    member.role = MemberRole::Voter;
                    member.replaces = None;
                }
            }
            Change::Demote { member } => {
                let id = self.find_member(member)?;
                let name = self.member_name(id);
                if !next.voters.remove(&id) {
                    return Err(ChangeError::NoEffect(format!("{name} is not a voter")));
                }
                if let Some(member) = next.all.get_mut(&id) {
                    member.role = MemberRole::Learner;
                }
            }
            Change::Remove { member } => {
                let id = self.find_member(member)?;
                next.voters.remove(&id);
                next.all.remove(&id);
                next.redirect_replacements(id, None);
            }
            Change::UpdateAddress { member, peer, http } => {
                let id = self.find_member(member)?;
                for (field, address) in [("peer", peer), ("http", http)] {
                    if let Some(address) = address {
                        check_address(field, address)?;
                    }
                }
                if let Some(peer) = peer {
                    self.check_address_unused(peer, &[Some(id)])?;
                }
                if let Some(member) = next.all.get_mut(&id) {
                    member.peer = peer.clone().unwrap_or_else(|| member.peer.clone());
                    member.http = http.clone().unwrap_or_else(|| member.http.clone());
                }
                // The leader would overwrite the change with the addresses that the member
                // advertises.
                let advertised = self.with_advertised_addresses(&next);
                let effective = &advertised.all[&id];
                if peer.as_ref().is_some_and(|peer| effective.peer != *peer)
                    || http.as_ref().is_some_and(|http| effective.http != *http)
                {
                    return Err(ChangeError::Impossible(format!(
                        "{} is reachable and advertises its own addresses. Set peer_advertise and \
                         http_advertise on that node and restart it",
                        effective.name
                    )));
                }
            }
            Change::Transfer { to } => {
                return self.plan_transfer(to.as_deref()).map(ChangePlan::TransferLeadership);
            }
            Change::Upgrade => {
                self.check_upgrade(request)?;
                next.all.values_mut().for_each(|member| member.level = LEVEL_LATEST);
            }
        }
        if next == self.members {
            return Err(ChangeError::NoEffect("the change has no effect".to_owned()));
        }
        self.check_voters(&next.voters, request.accepted)?;
        Ok(if next.voters.contains(&self.leader) {
            ChangePlan::Reconfigure(next)
        } else {
            ChangePlan::ReconfigureAfterTransfer(next)
        })
    }

    /// Returns the membership with `new_id` reserved for a new member. See [`Change::Add`].
    ///
    /// # Errors
    /// Same as [`MembershipView::plan`].
    pub(super) fn with_reserved_member(
        &self,
        name: &str,
        peer: &str,
        role: MemberRole,
        replaces: Option<&str>,
        new_id: u64,
    ) -> Result<Members, ChangeError> {
        let mut next = self.members.clone();
        let replaces = replaces.map(|old| self.find_member(old)).transpose()?;
        let keeps_name =
            replaces.and_then(|old| next.all.get(&old)).is_some_and(|old| old.name == name);
        // Drop any earlier replacement for the same member that is still pending. A node that only
        // renews its own ID does not cancel the successor that an operator chose.
        next.all.retain(|_, member| {
            replaces.is_none() || member.replaces != replaces || keeps_name && member.name != name
        });
        check_name(name)?;
        if next.all.len() >= MEMBERS_MAX {
            let reason = format!("the cluster already has the maximum of {MEMBERS_MAX} members");
            return Err(ChangeError::Impossible(reason));
        }
        let same_name =
            next.all.iter().find(|(id, known)| known.name == name && Some(**id) != replaces);
        if let Some((id, member)) = same_name {
            let is_standby = !member.reserved && !next.voters.contains(id);
            if let Some(old) = replaces
                .filter(|_| is_standby)
                .map(|old| self.member_name(old))
                .filter(|old| old != name)
            {
                return Err(ChangeError::Impossible(format!(
                    "{name} has already joined as a non-voter. To replace {old} with it, run \
                     `hearth cluster promote {name}`, then `hearth cluster remove {old}`"
                )));
            }
            return Err(ChangeError::NameTaken { name: name.to_owned(), id: *id });
        }
        // Members are addressed by name or by ID, so a name equal to another member's ID would be
        // ambiguous. A node that rejoins under its previous name adds no new ambiguity.
        let by_id = name.parse().ok().and_then(|id: u64| next.all.get(&id));
        if let Some(owner) = by_id.filter(|_| !keeps_name) {
            let reason = format!(
                "{name} is ambiguous because it is also the ID of member {}. Choose another name",
                owner.name
            );
            return Err(ChangeError::Invalid { field: "name".to_owned(), reason });
        }
        if !peer.is_empty() {
            check_address("peer", peer)?;
            let dropped = self.members.all.keys().filter(|id| !next.all.contains_key(id));
            let except: Vec<_> = dropped.map(|id| Some(*id)).chain([replaces]).collect();
            self.check_address_unused(peer, &except)?;
        }
        let member = Member {
            role,
            replaces,
            reserved: true,
            level: feature_level(&next),
            ..Member::new(name, peer)
        };
        next.all.insert(new_id, member);
        Ok(next)
    }

    /// Returns `members` updated with the addresses that reachable members advertise. An address
    /// that conflicts with another member's is ignored, because a node with a copied configuration
    /// advertises the original node's address.
    pub(super) fn with_advertised_addresses(&self, members: &Members) -> Members {
        let mut next = members.clone();
        for (id, NodeAddresses { peer, http }) in &self.advertised_addresses {
            let Some(member) = next.all.get_mut(id).filter(|member| !member.reserved) else {
                continue;
            };
            member.peer.clone_from(peer);
            member.http.clone_from(http);
        }
        // Reverting one member can cause a new conflict with another. The loop terminates because
        // each iteration leaves fewer members with a changed address.
        loop {
            let conflicting = next.all.iter().filter(|(id, member)| {
                member.peer != members.all[*id].peer && next.shares_address(**id, member)
            });
            let conflicting: Vec<u64> = conflicting.map(|(id, _)| *id).collect();
            if conflicting.is_empty() {
                return next;
            }
            for id in conflicting {
                if let Some(member) = next.all.get_mut(&id) {
                    member.peer.clone_from(&members.all[&id].peer);
                    member.http.clone_from(&members.all[&id].http);
                }
            }
        }
    }

    /// Returns the members whose advertised addresses [`MembershipView::with_advertised_addresses`]
    /// ignores.
    pub(super) fn address_conflicts(&self) -> Vec<AddressConflict> {
        let next = self.with_advertised_addresses(&self.members);
        let advertises = |id: &u64, peer: &str| {
            self.advertised_addresses.get(id).is_some_and(|addresses| addresses.peer == peer)
        };
        let conflicts =
            self.advertised_addresses.iter().filter_map(|(id, NodeAddresses { peer, .. })| {
                let member =
                    next.all.get(id).filter(|member| !member.reserved && member.peer != *peer)?;
                let mut others = next.all.iter().filter(|(other, _)| *other != id);
                let (_, other) =
                    others.find(|(id, other)| other.peer == *peer || advertises(id, peer))?;
                Some(AddressConflict {
                    name: member.name.clone(),
                    peer: peer.clone(),
                    other_name: other.name.clone(),
                })
            });
        conflicts.collect()
    }

    /// Checks that `voters` can form a quorum, and that any risk in changing to them was accepted.
    fn check_voters(
        &self,
        voters: &BTreeSet<u64>,
        accepted_risk: Option<Risk>,
    ) -> Result<(), ChangeError> {
        if *voters == self.members.voters {
            return Ok(());
        }
        if voters.is_empty() {
            return Err(ChangeError::Impossible("cannot remove or demote the last voter".into()));
        }
        let (before, after) = (
            fault_tolerance(&self.members.voters, &self.reachable),
            fault_tolerance(voters, &self.reachable),
        );
        let count = |n: usize| n as u64;
        if before < 0 || after < 0 {
            let voters_without_quorum = if before < 0 { &self.members.voters } else { voters };
            return Err(ChangeError::NoQuorum {
                reachable: count(voters_without_quorum.intersection(&self.reachable).count()),
                voters: count(voters_without_quorum.len()),
                quorum: count(quorum(voters_without_quorum.len())),
            });
        }
        let down: Vec<String> =
            voters.difference(&self.reachable).map(|id| self.member_name(*id)).collect();
        let drops_healthy_voter = voters.len() < self.members.voters.len()
            && self.members.voters.difference(voters).any(|id| self.reachable.contains(id));
        let (risk, explanation) = if !down.is_empty() && drops_healthy_voter {
            let down = down.join(", ");
            let explanation = format!(
                "this change drops a healthy voter while others are unreachable ({down}), so the \
                 cluster would tolerate {} more failures. Remove {down} instead",
                after
            );
            (Risk::Quorum, explanation)
        } else if voters.len() == 2 && (after < before || self.members.voters.len() == 1) {
            let explanation = "a cluster with two voters becomes unavailable if either one \
                fails. Use one or three voters";
            (Risk::EvenVoters, explanation.to_owned())
        } else {
            return Ok(());
        };
        if accepted_risk == Some(risk) {
            return Ok(());
        }
        Err(ChangeError::Risky { risk, explanation })
    }

    fn plan_transfer(&self, to: Option<&str>) -> Result<Option<u64>, ChangeError> {
        let Some(to) = to else {
            let others = self.members.voters.iter().filter(|id| **id != self.leader);
            return if others.into_iter().any(|id| self.reachable.contains(id)) {
                Ok(None)
            } else {
                Err(ChangeError::Impossible(
                    "no other voter is reachable from the leader".to_owned(),
                ))
            };
        };
        let id = self.find_member(to)?;
        let name = self.member_name(id);
        if id == self.leader {
            return Err(ChangeError::NoEffect(format!("{name} is already the leader")));
        }
        if !self.members.voters.contains(&id) {
            return Err(ChangeError::Impossible(format!(
                "{name} is not a voter, so it cannot become the leader"
            )));
        }
        if !self.reachable.contains(&id) {
            return Err(ChangeError::Unreachable { member: name });
        }
        Ok(Some(id))
    }

    /// Returns the names of the members that keep the feature level from being raised.
    pub(super) fn upgrade_blockers(&self) -> Vec<&str> {
        // Ignore what an unreachable member reported earlier. It may have been stopped for a
        // downgrade.
        let blocks_upgrade =
            |id: &u64| self.outdated_members.contains(id) || !self.reachable.contains(id);
        let blocking =
            self.members.all.iter().filter(|(id, member)| !member.reserved && blocks_upgrade(id));
        blocking.map(|(_, member)| member.name.as_str()).collect()
    }

    fn check_upgrade(&self, request: &ChangeRequest) -> Result<(), ChangeError> {
        let current = feature_level(&self.members);
        if current >= LEVEL_LATEST {
            return Err(ChangeError::NoEffect(format!(
                "the cluster is already at the latest feature level, {current}"
            )));
        }
        let blocking = self.upgrade_blockers();
        if !blocking.is_empty() {
            let blocking = blocking.join(", ");
            return Err(ChangeError::LevelTooLow(format!(
                "some members are unreachable or run an older release: {blocking}. Upgrade every \
                 member first, and remove any that are permanently lost"
            )));
        }
        if request.accepted != Some(Risk::Downgrade) {
            let explanation = format!(
                "at feature level {LEVEL_LATEST}, no member can be downgraded to the previous \
                 release"
            );
            return Err(ChangeError::Risky { risk: Risk::Downgrade, explanation });
        }
        Ok(())
    }

    /// Checks that no member outside `except` has the peer address `address`.
    pub(super) fn check_address_unused(
        &self,
        address: &str,
        except: &[Option<u64>],
    ) -> Result<(), ChangeError> {
        let mut others = self.members.all.iter().filter(|(id, _)| !except.contains(&Some(**id)));
        match others.find(|(_, member)| member.peer == address) {
            Some((_, owner)) => Err(ChangeError::AddressTaken {
                address: address.to_owned(),
                by: owner.name.clone(),
            }),
            None => Ok(()),
        }
    }
}

pub(super) fn feature_level(members: &Members) -> u16 {
    cluster_feature_level(members.all.values())
}

/// Checks that `name` consists of 1 to 64 letters, digits, dots, dashes and underscores, so that it
/// is safe in lists, labels and file names.
///
/// # Errors
/// Returns [`ChangeError::Invalid`] otherwise.
fn check_name(name: &str) -> Result<(), ChangeError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if (1..=64).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    let reason =
        format!("{name:?} must consist of 1 to 64 letters, digits, dots, dashes and underscores");
    Err(ChangeError::Invalid { field: "name".to_owned(), reason })
}

fn check_address(field: &str, address: &str) -> Result<(), ChangeError> {
    let parts = address.rsplit_once(':');
    let is_address = parts.is_some_and(|(host, port)| {
        let is_bracketed = host.starts_with('[') && host.ends_with(']');
        !host.is_empty()
            && port.parse::<u16>().is_ok_and(|port| port > 0)
            && (!host.contains(':') || is_bracketed)
    });
    if is_address && address.len() <= ADDRESS_BYTES_MAX && !address.contains(char::is_whitespace) {
        return Ok(());
    }
    let reason = format!("{address:?} is not HOST:PORT (an IPv6 address goes in brackets)");
    Err(ChangeError::Invalid { field: field.to_owned(), reason })
}

#[cfg(test)]
pub(super) mod tests;
