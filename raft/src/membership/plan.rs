//! What a change makes of the members, and whether that is wise.
//!
//! Nothing here waits or asks: what the leader sees goes in, who is to be a member comes out.
//!
//! **Failures that a cluster survives** are the voters that answer, less those that must. A change that lowers that
//! number while a voter is down, or that makes two voters, is refused once, with the name of the risk.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::level::LEVEL_LATEST;
use crate::consensus::member::{Member, Role};
use crate::consensus::types::{LogId, Membership};
use crate::membership::change::{Change, ChangeRequest, MemberSummary, level, quorum};
use crate::membership::refusal::{ChangeRefusal, Risk};
use crate::peer::members::Places;

/// Members that a cluster may have, learners and places included.
const MEMBERS_MAX: usize = 64;
/// Bytes of an address.
const ADDRESS_BYTES_MAX: usize = 255 + 6;

/// What the leader sees.
#[derive(Debug, Clone)]
pub(super) struct Seen {
    /// Its own id.
    pub(super) leader: u64,
    /// The entry that made them the members.
    pub(super) membership: Option<LogId>,
    pub(super) members: Members,
    /// Who has answered it lately, itself included.
    pub(super) reachable: BTreeSet<u64>,
    /// Where those of them say that they are who have said so.
    pub(super) places: BTreeMap<u64, Places>,
    /// Entries of the log that each member lacks.
    pub(super) lag_entries: BTreeMap<u64, u64>,
    /// Members that may not know the newest level.
    pub(super) behind: BTreeSet<u64>,
}

/// Who is a member, and who votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Members {
    pub(super) voters: BTreeSet<u64>,
    pub(super) all: BTreeMap<u64, Member>,
}

impl Members {
    /// Whether another one has the peer address of `member`, whose id is `id`; the one that it replaces may have it.
    fn shares_address(&self, id: u64, member: &Member) -> bool {
        let mut others =
            self.all.iter().filter(|(other, _)| **other != id && Some(**other) != member.replaces);
        others.any(|(_, other)| other.peer == member.peer)
    }
}

impl From<&Membership> for Members {
    /// Those that a joint membership leads to.
    fn from(membership: &Membership) -> Self {
        Self {
            voters: membership.get_joint_config().last().cloned().unwrap_or_default(),
            all: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
        }
    }
}

/// A member that says that it is where another one is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Misplaced {
    pub(super) name: String,
    /// The address that both have.
    pub(super) peer: String,
    /// The name of the other one.
    pub(super) other: String,
}

/// What a request comes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Planned {
    /// These are to be the members.
    Members(Members),
    /// This voter is to lead; `None`: the one that is furthest.
    Leader(Option<u64>),
    /// As `Members`, but the leader does not stay a voter: another one has to lead before.
    AfterHandover(Members),
}

/// How many failures of voters there may still be; negative without a majority.
fn survives(voters: &BTreeSet<u64>, reachable: &BTreeSet<u64>) -> i64 {
    let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    count(voters.intersection(reachable).count()) - count(quorum(voters.len()))
}

impl Seen {
    /// The members as `members` has them, for people.
    pub(super) fn summaries(&self, members: &Members) -> Vec<MemberSummary> {
        let summary = |(id, member): (&u64, &Member)| MemberSummary {
            id: *id,
            name: member.name.clone(),
            is_voter: members.voters.contains(id),
            is_reachable: self.reachable.contains(id),
        };
        members.all.iter().map(summary).collect()
    }

    /// Whether `id` has the log but for `lag_max` entries, and answers.
    pub(super) fn has_caught_up(&self, id: u64, lag_max: u64) -> bool {
        self.reachable.contains(&id) && self.lag_entries.get(&id).is_some_and(|lag| *lag <= lag_max)
    }

    /// The member with this name or id. A name that two have is that of the one that is replaced.
    pub(super) fn find(&self, member: &str) -> Result<u64, ChangeRefusal> {
        let all = &self.members.all;
        let by_name = all.iter().filter(|(_, known)| known.name == member);
        let by_name = by_name.min_by_key(|(id, known)| (known.replaces.is_some(), **id)).map(|(id, _)| *id);
        let by_id = || member.parse().ok().filter(|id| all.contains_key(id));
        by_name.or_else(by_id).ok_or_else(|| self.unknown(member))
    }

    /// That there is no such member.
    pub(super) fn unknown(&self, member: &str) -> ChangeRefusal {
        let members = self.members.all.values().map(|member| member.name.as_str());
        ChangeRefusal::UnknownMember {
            member: member.to_owned(),
            members: members.collect::<Vec<_>>().join(", "),
        }
    }

    fn name(&self, id: u64) -> String {
        self.members.all.get(&id).map(|member| member.name.clone()).unwrap_or_default()
    }

    /// What `request` comes to. `new_id` is the id of a member that is added.
    ///
    /// # Errors
    /// [`ChangeRefusal`], when it cannot be made, does no good, or has a risk that is not accepted.
    pub(super) fn plan(
        &self,
        request: &ChangeRequest,
        new_id: u64,
        lag_max: u64,
    ) -> Result<Planned, ChangeRefusal> {
        let mut next = self.members.clone();
        match &request.change {
            Change::Add { name, peer, role, replaces } => {
                // It does not vote yet.
                let replaces = replaces.as_deref();
                return self.with_place(name, peer, *role, replaces, new_id).map(Planned::Members);
            }
            Change::Promote { member } => {
                let id = self.find(member)?;
                let known = &self.members.all[&id];
                if next.voters.contains(&id) {
                    return Err(ChangeRefusal::Pointless(format!("{} votes already", known.name)));
                }
                if known.awaited || !self.reachable.contains(&id) {
                    return Err(ChangeRefusal::Unreachable { member: known.name.clone() });
                }
                if !self.has_caught_up(id, lag_max) {
                    let lag_entries = self.lag_entries.get(&id).copied().unwrap_or(u64::MAX);
                    return Err(ChangeRefusal::NotCaughtUp {
                        member: known.name.clone(),
                        lag_entries,
                        lag_max,
                    });
                }
                next.voters.insert(id);
                if let Some(member) = next.all.get_mut(&id) {
                    member.role = Role::Voter;
                    member.replaces = None;
                }
            }
            Change::Demote { member } => {
                let id = self.find(member)?;
                let name = self.name(id);
                if !next.voters.remove(&id) {
                    return Err(ChangeRefusal::Pointless(format!("{name} does not vote")));
                }
                if let Some(member) = next.all.get_mut(&id) {
                    member.role = Role::Learner;
                }
            }
            Change::Remove { member } => {
                let id = self.find(member)?;
                next.voters.remove(&id);
                next.all.remove(&id);
                for member in next.all.values_mut().filter(|member| member.replaces == Some(id)) {
                    member.replaces = None;
                }
            }
            Change::UpdateAddress { member, peer, http } => {
                let id = self.find(member)?;
                for (field, address) in [("peer", peer), ("http", http)] {
                    if let Some(address) = address {
                        check_address(field, address)?;
                    }
                }
                if let Some(peer) = peer {
                    self.check_free(peer, &[Some(id)])?;
                }
                if let Some(member) = next.all.get_mut(&id) {
                    member.peer = peer.clone().unwrap_or_else(|| member.peer.clone());
                    member.http = http.clone().unwrap_or_else(|| member.http.clone());
                }
                // The leader would write down again what the member says.
                let announced = self.as_announced(&next);
                let told = &announced.all[&id];
                if peer.as_ref().is_some_and(|peer| told.peer != *peer)
                    || http.as_ref().is_some_and(|http| told.http != *http)
                {
                    return Err(ChangeRefusal::Impossible(format!(
                        "{} answers, and says itself where it is: set its peer_advertise and http_advertise, and restart it",
                        told.name
                    )));
                }
            }
            Change::Transfer { to } => return self.plan_transfer(to.as_deref()).map(Planned::Leader),
            Change::Upgrade => {
                self.check_upgrade(request)?;
                next.all.values_mut().for_each(|member| member.level = LEVEL_LATEST);
            }
        }
        if next == self.members {
            return Err(ChangeRefusal::Pointless("it is so already".to_owned()));
        }
        self.check_voters(&next.voters, request.accepted)?;
        Ok(match next.voters.contains(&self.leader) {
            true => Planned::Members(next),
            false => Planned::AfterHandover(next),
        })
    }

    /// The members with a place for one more, whose id is `new_id`; see [`Change::Add`].
    ///
    /// # Errors
    /// As [`Seen::plan`].
    pub(super) fn with_place(
        &self,
        name: &str,
        peer: &str,
        role: Role,
        replaces: Option<&str>,
        new_id: u64,
    ) -> Result<Members, ChangeRefusal> {
        let mut next = self.members.clone();
        let replaces = replaces.map(|old| self.find(old)).transpose()?;
        // Another one that was to replace it, and did not come.
        next.all.retain(|_, member| replaces.is_none() || member.replaces != replaces);
        check_name(name)?;
        if next.all.len() >= MEMBERS_MAX {
            let reason = format!("the cluster has {MEMBERS_MAX} members, and may not have more");
            return Err(ChangeRefusal::Impossible(reason));
        }
        let taken = next.all.iter().find(|(id, known)| known.name == name && Some(**id) != replaces);
        if let Some((id, member)) = taken {
            let is_spare = !member.awaited && !next.voters.contains(id);
            if let Some(old) =
                replaces.filter(|_| is_spare).map(|old| self.name(old)).filter(|old| old != name)
            {
                return Err(ChangeRefusal::Impossible(format!(
                    "{name} has already joined as a non-voter. To replace {old} with it, run `hearth cluster promote \
                     {name}`, then `hearth cluster remove {old}`"
                )));
            }
            return Err(ChangeRefusal::NameTaken { name: name.to_owned(), id: *id });
        }
        // Members are called by either: what is meant for the other one would hit this one. Who comes back under the
        // name that it had changes nothing.
        let had_name = replaces.and_then(|old| next.all.get(&old)).is_some_and(|old| old.name == name);
        let by_id = name.parse().ok().and_then(|id: u64| next.all.get(&id));
        if let Some(by) = by_id.filter(|_| !had_name) {
            let reason = format!("{name} is the id of {}, and would mean both: take another name", by.name);
            return Err(ChangeRefusal::Invalid { field: "name".to_owned(), reason });
        }
        if !peer.is_empty() {
            check_address("peer", peer)?;
            self.check_free(peer, &[replaces])?;
        }
        let member =
            Member { role, replaces, awaited: true, level: level_of(&next), ..Member::new(name, peer) };
        next.all.insert(new_id, member);
        Ok(next)
    }

    /// `members` at the addresses that those say who answer. An address that another one has as well is not taken over: a
    /// node with the copied configuration of another one says that it is where that one is.
    pub(super) fn as_announced(&self, members: &Members) -> Members {
        let mut next = members.clone();
        for (id, Places { peer, http }) in &self.places {
            let Some(member) = next.all.get_mut(id).filter(|member| !member.awaited) else { continue };
            member.peer.clone_from(peer);
            member.http.clone_from(http);
        }
        // Who stays where it was may be in the way of a further one. Each round leaves fewer that move.
        loop {
            let doubled = next.all.iter().filter(|(id, member)| {
                member.peer != members.all[*id].peer && next.shares_address(**id, member)
            });
            let doubled: Vec<u64> = doubled.map(|(id, _)| *id).collect();
            if doubled.is_empty() {
                return next;
            }
            for id in doubled {
                if let Some(member) = next.all.get_mut(&id) {
                    member.peer.clone_from(&members.all[&id].peer);
                    member.http.clone_from(&members.all[&id].http);
                }
            }
        }
    }

    /// The members whose addresses [`Seen::as_announced`] does not take over.
    pub(super) fn misplaced(&self) -> Vec<Misplaced> {
        let next = self.as_announced(&self.members);
        let says = |id: &u64, peer: &str| self.places.get(id).is_some_and(|places| places.peer == peer);
        let misplaced = self.places.iter().filter_map(|(id, Places { peer, .. })| {
            let member = next.all.get(id).filter(|member| !member.awaited && member.peer != *peer)?;
            let mut others = next.all.iter().filter(|(other, _)| *other != id);
            let (_, other) = others.find(|(id, other)| other.peer == *peer || says(id, peer))?;
            Some(Misplaced { name: member.name.clone(), peer: peer.clone(), other: other.name.clone() })
        });
        misplaced.collect()
    }

    /// Whether the cluster can go on with these voters, and whether that is what one would want.
    fn check_voters(&self, voters: &BTreeSet<u64>, accepted: Option<Risk>) -> Result<(), ChangeRefusal> {
        if *voters == self.members.voters {
            return Ok(());
        }
        if voters.is_empty() {
            return Err(ChangeRefusal::Impossible(
                "it is the last voter: without it there is no cluster".into(),
            ));
        }
        let (before, after) =
            (survives(&self.members.voters, &self.reachable), survives(voters, &self.reachable));
        let count = |n: usize| n as u64;
        if before < 0 || after < 0 {
            let counts = if before < 0 { &self.members.voters } else { voters };
            return Err(ChangeRefusal::NoQuorum {
                reachable: count(counts.intersection(&self.reachable).count()),
                voters: count(counts.len()),
                quorum: count(quorum(counts.len())),
            });
        }
        let down: Vec<String> = voters.difference(&self.reachable).map(|id| self.name(*id)).collect();
        let (risk, explanation) = if !down.is_empty() && voters.len() < self.members.voters.len() {
            let down = down.join(", ");
            let explanation = format!(
                "{down} does not answer, and this takes away a voter that does: then {} more may fail; remove {down} instead",
                after
            );
            (Risk::Quorum, explanation)
        } else if voters.len() == 2 && (after < before || self.members.voters.len() == 1) {
            let explanation =
                "two voters need each other: when either fails, the cluster stops; one or three are safer";
            (Risk::EvenVoters, explanation.to_owned())
        } else {
            return Ok(());
        };
        if accepted == Some(risk) {
            return Ok(());
        }
        Err(ChangeRefusal::Risky { risk, explanation })
    }

    fn plan_transfer(&self, to: Option<&str>) -> Result<Option<u64>, ChangeRefusal> {
        let Some(to) = to else {
            let others = self.members.voters.iter().filter(|id| **id != self.leader);
            return match others.into_iter().any(|id| self.reachable.contains(id)) {
                true => Ok(None),
                false => Err(ChangeRefusal::Impossible("no other voter answers the leader".to_owned())),
            };
        };
        let id = self.find(to)?;
        let name = self.name(id);
        if id == self.leader {
            return Err(ChangeRefusal::Pointless(format!("{name} leads already")));
        }
        if !self.members.voters.contains(&id) {
            return Err(ChangeRefusal::Impossible(format!("{name} does not vote, so it cannot lead")));
        }
        if !self.reachable.contains(&id) {
            return Err(ChangeRefusal::Unreachable { member: name });
        }
        Ok(Some(id))
    }

    fn check_upgrade(&self, request: &ChangeRequest) -> Result<(), ChangeRefusal> {
        let known = level_of(&self.members);
        if known >= LEVEL_LATEST {
            return Err(ChangeRefusal::Pointless(format!(
                "the cluster is at level {known}, the newest there is"
            )));
        }
        // What a silent one has said before does not count: it may be stopped to go back to the release before.
        let is_behind = |id: &u64| self.behind.contains(id) || !self.reachable.contains(id);
        let behind = self.members.all.iter().filter(|(id, member)| !member.awaited && is_behind(id));
        let behind: Vec<&str> = behind.map(|(_, member)| member.name.as_str()).collect();
        if !behind.is_empty() {
            let behind = behind.join(", ");
            return Err(ChangeRefusal::Level(format!(
                "{behind} does not answer, or runs an earlier release: upgrade every member first, and remove who is lost for good"
            )));
        }
        if request.accepted != Some(Risk::Downgrade) {
            let explanation =
                format!("at level {LEVEL_LATEST} the release before cannot be used any more by any member");
            return Err(ChangeRefusal::Risky { risk: Risk::Downgrade, explanation });
        }
        Ok(())
    }

    /// Whether no member has the peer address `address`, other than those in `but`.
    pub(super) fn check_free(&self, address: &str, but: &[Option<u64>]) -> Result<(), ChangeRefusal> {
        let mut others = self.members.all.iter().filter(|(id, _)| !but.contains(&Some(**id)));
        match others.find(|(_, member)| member.peer == address) {
            Some((_, by)) => {
                Err(ChangeRefusal::AddressTaken { address: address.to_owned(), by: by.name.clone() })
            }
            None => Ok(()),
        }
    }
}

fn level_of(members: &Members) -> u16 {
    level(members.all.values())
}

/// Whether `name` can be that of a member: 1 to 64 letters, digits, dots, dashes and underscores, so that it fits into
/// lists, labels and names of files.
///
/// # Errors
/// [`ChangeRefusal::Invalid`].
fn check_name(name: &str) -> Result<(), ChangeRefusal> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if (1..=64).contains(&name.len()) && name.chars().all(fits) {
        return Ok(());
    }
    let reason = format!("{name:?} is not 1 to 64 letters, digits, dots, dashes and underscores");
    Err(ChangeRefusal::Invalid { field: "name".to_owned(), reason })
}

fn check_address(field: &str, address: &str) -> Result<(), ChangeRefusal> {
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
    Err(ChangeRefusal::Invalid { field: field.to_owned(), reason })
}

#[cfg(test)]
mod tests;
