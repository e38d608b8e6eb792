//! Membership changes that the leader makes automatically.
//!
//! - A cluster below [`LEVEL_OLDEST`] is raised to that level once every member is reachable and
//!   runs a supported release.
//! - A member that is being replaced is removed once its replacement has caught up. The replacement
//!   takes over its role.
//! - Learners with the voter role are promoted once they have caught up, provided that this results
//!   in an odd number of voters. An even number does not improve fault tolerance. The rest remain
//!   standby learners.
//! - If enabled, a voter that has been dead for a long time is removed, and a standby learner
//!   replaces it.
//! - A member's addresses are updated when it advertises new ones, unless another member already
//!   uses them.

use std::collections::BTreeSet;

use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::types::member::MemberRole;

use crate::membership::plan::{Members, MembershipView, feature_level};
use crate::messages::member_change::quorum;

/// Maximum number of voters for automatic promotion. Every write waits for a majority of them.
const VOTERS_MAX: usize = 7;
/// Minimum number of voters that must remain after a dead voter is removed automatically.
const VOTERS_MIN: usize = 3;

/// The cluster state and settings from which automatic changes are derived.
pub(super) struct Autopilot<'a> {
    /// Voters that have been dead long enough to be removed.
    pub(super) dead_voters: BTreeSet<u64>,
    /// Whether learners are promoted automatically.
    pub(super) auto_promote: bool,
    /// Maximum number of entries by which a learner may lag and still be promoted.
    pub(super) lag_entries_max: u64,
    pub(super) view: &'a MembershipView,
}

impl Autopilot<'_> {
    /// Returns the reason for the next change and the resulting members, or `None` if no change is
    /// needed.
    pub(super) fn next_change(&self) -> Option<(String, Members)> {
        self.raise_level()
            .or_else(|| self.update_addresses())
            .or_else(|| self.complete_replacement())
            .or_else(|| self.remove_dead_voter())
            .or_else(|| self.promote_learners())
    }

    fn raise_level(&self) -> Option<(String, Members)> {
        let level = feature_level(&self.view.members);
        if level >= LEVEL_OLDEST || !self.view.upgrade_blockers().is_empty() {
            return None;
        }
        let mut next = self.view.members.clone();
        next.all.values_mut().for_each(|member| member.level = LEVEL_OLDEST);
        Some((format!("raise the feature level from {level} to {LEVEL_OLDEST}"), next))
    }

    fn update_addresses(&self) -> Option<(String, Members)> {
        let members = &self.view.members;
        let next = self.view.with_advertised_addresses(members);
        let moved = next.all.iter().filter(|(id, member)| members.all.get(id) != Some(member));
        let moved: Vec<String> = moved.map(|(_, member)| member.to_string()).collect();
        (!moved.is_empty()).then(|| (format!("update the addresses of {}", moved.join(", ")), next))
    }

    fn complete_replacement(&self) -> Option<(String, Members)> {
        let members = &self.view.members;
        let (id, old) = members.all.iter().find_map(|(id, member)| {
            let old = member.replaces.filter(|_| !member.reserved)?;
            let is_ready = !members.all.contains_key(&old)
                || self.view.has_caught_up(*id, self.lag_entries_max);
            is_ready.then_some((*id, old))
        })?;
        let mut next = members.clone();
        let replaced = next.all.remove(&old);
        let had_vote = next.voters.remove(&old);
        let member = next.all.get_mut(&id)?;
        member.replaces = None;
        let name = member.name.clone();
        if had_vote {
            // Promote the replacement even if it was added as a learner, because the operator did
            // not ask to reduce the number of voters.
            member.role = MemberRole::Voter;
            next.voters.insert(id);
        } else if replaced.as_ref().is_some_and(|old| old.role == MemberRole::Learner) {
            member.role = MemberRole::Learner;
        }
        // The old member may have lost its disk while an operator was replacing it.
        if replaced.as_ref().is_some_and(|old| old.name == name) {
            next.redirect_replacements(old, Some(id));
        } else {
            next.all.retain(|_, other| other.replaces != Some(old));
        }
        let old = replaced.map_or_else(|| format!("node {old}"), |old| old.to_string());
        Some((format!("{name} (id {id}) replaces {old}"), next))
    }

    /// Returns the learners that are eligible for promotion, longest-standing member first.
    fn standby_learners(&self) -> impl Iterator<Item = u64> {
        let members = &self.view.members;
        let standby = members.all.iter().filter(|(id, member)| {
            let is_eligible =
                member.role == MemberRole::Voter && !member.reserved && member.replaces.is_none();
            is_eligible
                && !members.voters.contains(id)
                && self.view.has_caught_up(**id, self.lag_entries_max)
        });
        standby.map(|(id, _)| *id)
    }

    fn remove_dead_voter(&self) -> Option<(String, Members)> {
        let members = &self.view.members;
        let dead = *self
            .dead_voters
            .iter()
            .find(|id| members.voters.contains(id) && **id != self.view.leader)?;
        let mut next = members.clone();
        next.voters.remove(&dead);
        let replacement = self.standby_learners().next().filter(|_| self.auto_promote);
        next.voters.extend(replacement);
        let alive = next.voters.intersection(&self.view.reachable).count();
        if next.voters.len() < VOTERS_MIN || alive < quorum(next.voters.len()) {
            return None;
        }
        let removed = next.all.remove(&dead)?;
        next.redirect_replacements(dead, None);
        Some((format!("{removed} has been dead for too long"), next))
    }

    fn promote_learners(&self) -> Option<(String, Members)> {
        if !self.auto_promote {
            return None;
        }
        let mut next = self.view.members.clone();
        let standby: Vec<u64> = self.standby_learners().collect();
        let promotable_max = VOTERS_MAX.saturating_sub(next.voters.len()).min(standby.len());
        let count =
            (1..=promotable_max).rev().find(|count| (next.voters.len() + count) % 2 == 1)?;
        let promoted = &standby[..count];
        next.voters.extend(promoted);
        let names: Vec<&str> =
            promoted.iter().filter_map(|id| Some(next.all.get(id)?.name.as_str())).collect();
        Some((format!("promote {} after catching up", names.join(" and ")), next.clone()))
    }
}

#[cfg(test)]
mod tests;
