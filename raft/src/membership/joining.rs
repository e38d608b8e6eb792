//! How a node with an empty disk becomes a member of a cluster that is there.
//!
//! **Protocol.** The node asks any member, and is sent on to the leader.
//! 1. *Place.* The leader makes a place: a learner that is awaited. The node writes down which place it has. It takes no
//!    part in Raft yet. Each node that asks without one gets an id of its own, also when a place under its name is awaited.
//! 2. *Taken.* The node asks again, with its place. The leader has it replicated that the place is taken, and only then
//!    says so. The node writes its identity, and starts Raft.
//!
//! **Why no node takes part a second time with an empty disk.** It would have forgotten its votes and its log. A place
//! that is taken is given to nobody but the node that has it on disk, and that is written before it takes part. A crash at
//! any point repeats a step.
//!
//! Anybody can join who is let in at the peer port: see [`crate::peer::secure`].

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::command::level::LEVEL_OLDEST;
use crate::consensus::member::{Member, Role};
use crate::disk::data_dir::{DataDir, Identity};
use crate::membership::change::level;
use crate::membership::initial::BootstrapError;
use crate::membership::join::{Join, JoinAnswer, PlaceV1};
use crate::membership::leading::Leading;
use crate::membership::plan::{Members, Seen};
use crate::membership::refusal::ChangeRefusal;
use crate::peer::connect::is_same_cluster;
use crate::peer::hello::{HelloV1, Lane, Own};
use crate::peer::link::CallError;
use crate::peer::members::Processes;
use crate::peer::message::{RequestV1, ResponseV1};
use crate::peer::net::TcpListener;
use crate::peer::{once, server};

/// Pause before the next member is asked.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// How often a node that waits says so.
const REMIND_EVERY: Duration = Duration::from_secs(10);

impl Leading {
    /// What the node that asks is answered, by `deadline`.
    pub(crate) async fn join(&self, cluster_id: u128, join: Join, deadline: Instant) -> JoinAnswer {
        match self.try_join(&join, deadline).await {
            Ok((id, is_taken)) => {
                let Ok(seen) = self.seen() else {
                    return JoinAnswer::Wait("the leader has changed".to_owned());
                };
                let members = seen.members.all.into_iter().map(|(id, member)| (id, member.into())).collect();
                let place = PlaceV1 { cluster_id, id, members };
                if is_taken { JoinAnswer::Taken(place) } else { JoinAnswer::Place(place) }
            }
            Err(ChangeRefusal::NotLeader(leader)) => match leader.and_then(|id| self.address(id)) {
                Some(address) => JoinAnswer::Ask(address),
                None => JoinAnswer::Wait("there is no leader".to_owned()),
            },
            Err(refusal @ (ChangeRefusal::Underway(_) | ChangeRefusal::OutcomeUnknown(_))) => {
                JoinAnswer::Wait(refusal.to_string())
            }
            Err(refusal) => JoinAnswer::Refused(refusal),
        }
    }

    /// The id of the place, and whether it is taken now.
    async fn try_join(&self, join: &Join, deadline: Instant) -> Result<(u64, bool), ChangeRefusal> {
        let why = format!("{} joins", join.name);
        let one = self.turn(&why, deadline).await?;
        // Another node of this name may have asked just before.
        let seen = self.seen()?;
        let known = level(seen.members.all.values());
        if join.level < known {
            let reason =
                format!("the cluster is at level {known}, and {} knows {} at most", join.name, join.level);
            return Err(ChangeRefusal::Level(format!("{reason}: upgrade it first")));
        }
        // Nothing panics while it is held.
        let untold = || self.untold.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(id) = join.place else {
            // Else a slow cluster would make one place after the other.
            if let Some(id) = take_untold(&mut untold(), &seen, &join.name) {
                return Ok((id, false));
            }
            // What is refused costs no entry.
            placed(&seen, join, 0)?;
            self.check_predecessor_is_gone(&seen, join, deadline).await?;
            let id = self.new_id(deadline).await?;
            let made = self.replicate(one, &seen, placed(&seen, join, id)?, deadline).await;
            if let Err(ChangeRefusal::OutcomeUnknown(_)) = made {
                untold().insert(id);
            }
            return made.map(|_| (id, false));
        };
        if let Some(next) = taken(&seen, join, id)? {
            self.replicate(one, &seen, next, deadline).await?;
            tracing::info!(id, "members: {why}");
        }
        Ok((id, true))
    }

    /// Rejects a node that would replace a running member of its own name: its configuration was copied.
    async fn check_predecessor_is_gone(
        &self,
        seen: &Seen,
        join: &Join,
        deadline: Instant,
    ) -> Result<(), ChangeRefusal> {
        let replaced = join.replaces.as_deref().and_then(|member| seen.find(member).ok());
        let Some(id) = replaced.filter(|id| seen.members.all[id].name == join.name) else { return Ok(()) };
        if self.seen_anew(deadline).await?.reachable.contains(&id) {
            let Member { name, peer, .. } = &seen.members.all[&id];
            return Err(ChangeRefusal::Impossible(format!(
                "member {name} is running at {peer}. Give this node another name, or stop that member first"
            )));
        }
        // It was either stopped a moment ago or is only slow. The node retries until that is clear.
        if self.seen()?.reachable.contains(&id) {
            return Err(ChangeRefusal::Underway(format!("checking that member {} has stopped", join.name)));
        }
        Ok(())
    }
}

/// A place for a node called `name` of which none was told, out of `untold`. From here on one is.
fn take_untold(untold: &mut BTreeSet<u64>, seen: &Seen, name: &str) -> Option<u64> {
    let is_free =
        |id: &u64| seen.members.all.get(id).is_some_and(|member| member.awaited && member.name == name);
    let id = untold.iter().copied().find(is_free);
    untold.retain(|other| Some(*other) != id && seen.members.all.contains_key(other));
    id
}

/// The members with a place for the node that asks with `join`, whose id is `new_id`.
///
/// A place under its name that is awaited is given up for it: whoever has that one on its disk may come as well, and one
/// of the two would vote without knowing how the other did.
fn placed(seen: &Seen, join: &Join, new_id: u64) -> Result<Members, ChangeRefusal> {
    let Join { name, peer, role, replaces, .. } = join;
    let awaited = seen.members.all.iter().find(|(_, member)| member.awaited && member.name == *name);
    let Some((id, place)) = awaited else {
        // Its old self may have been removed already.
        let replaces = replaces.as_deref().filter(|old| *old != *name || seen.find(old).is_ok());
        return seen.with_place(name, peer, *role, replaces, new_id);
    };
    let mut next = seen.members.clone();
    next.all.remove(id);
    // Made by hand, it says what the node is to be.
    next.all.insert(new_id, place.clone());
    for member in next.all.values_mut().filter(|member| member.replaces == Some(*id)) {
        member.replaces = Some(new_id);
    }
    Ok(next)
}

/// The members when the node that asks with `join` has taken the place `id`, which is on its disk; `None` when it has
/// done so before.
fn taken(seen: &Seen, join: &Join, id: u64) -> Result<Option<Members>, ChangeRefusal> {
    let Some(place) = seen.members.all.get(&id) else { return Err(seen.unknown(&id.to_string())) };
    if !place.awaited {
        if place.peer != join.peer {
            let reason = format!("its place, id {id}, was taken by the node at {}", place.peer);
            return Err(ChangeRefusal::Impossible(reason));
        }
        // It did not hear so, and asks again.
        return Ok(None);
    }
    seen.check_free(&join.peer, &[Some(id), place.replaces])?;
    let (peer, http) = (join.peer.clone(), join.http.clone());
    // Either may say that it never votes: whoever made the place, or whoever starts the node.
    let role = if join.role == Role::Learner { Role::Learner } else { place.role };
    let mut next = seen.members.clone();
    next.all.insert(id, Member { peer, http, role, awaited: false, ..place.clone() });
    Ok(Some(next))
}

/// Why a node cannot join that is refused.
fn explained(refusal: &ChangeRefusal, join: &Join) -> String {
    match (refusal, join.place) {
        (ChangeRefusal::UnknownMember { .. }, Some(id)) => format!(
            "its place, id {id}, was removed, or given up for another start of {}: empty data_dir, and it gets another one",
            join.name
        ),
        _ => refusal.to_string(),
    }
}

/// A node with an empty disk that asks for a place.
pub(crate) struct Joining {
    pub(crate) dir: Arc<DataDir>,
    /// What it asks with.
    pub(crate) join: Join,
    /// Members that it knows of, `host:port`.
    pub(crate) addresses: Vec<String>,
    /// The place that it had before it stopped.
    pub(crate) place: Option<Identity>,
    pub(crate) processes: Arc<Processes>,
}

impl Joining {
    /// Asks until this node is a member, and writes that down. Others who ask meanwhile are told that it is blank.
    ///
    /// # Errors
    /// [`BootstrapError::NoPlace`] when the cluster refuses it for good; what the disk says.
    pub(crate) async fn finish(self, listener: &TcpListener) -> Result<Identity, BootstrapError> {
        let blank = Own { cluster_id: 0, node_id: 0, name: &self.join.name };
        tokio::select! {
            joined = self.ask_until_taken() => joined,
            never = server::answer_hellos(listener, &blank, &self.processes) => match never {},
        }
    }

    async fn ask_until_taken(&self) -> Result<Identity, BootstrapError> {
        let known = self.place.iter().flat_map(|place| &place.initial_members);
        let known =
            known.filter(|(_, member)| member.name != self.join.name).map(|(_, member)| member.peer.clone());
        let addresses: Vec<String> = self.addresses.iter().cloned().chain(known).collect();
        tracing::info!(members = addresses.join(","), "data_dir is empty: asking for a place in the cluster");
        let (mut place, mut leader, mut turn) = (self.place.clone(), None, 0);
        let mut reminded = Instant::now();
        loop {
            let address = leader.take().or_else(|| addresses.get(turn % addresses.len().max(1)).cloned());
            let Some(address) = address else {
                return Err(BootstrapError::NoPlace("join: no member to ask is given".to_owned()));
            };
            turn += 1;
            let join = Join { place: place.as_ref().map(|place| place.node_id), ..self.join.clone() };
            let waits_for = match self.ask(&address, join.clone()).await {
                Ok(JoinAnswer::Ask(address)) => {
                    let reason = format!("the leader, at {address}");
                    leader = Some(address);
                    reason
                }
                Ok(JoinAnswer::Place(given)) => {
                    // Its own id among those who have not joined makes it a place that is not taken yet.
                    let to_found = vec![given.id];
                    place = Some(self.write(given, to_found).await?);
                    leader = Some(address);
                    continue;
                }
                Ok(JoinAnswer::Taken(given)) if place.as_ref().is_some_and(|place| place.is_of(&given)) => {
                    let identity = self.write(given, Vec::new()).await?;
                    let cluster_id = format!("{:032x}", identity.cluster_id);
                    tracing::info!(cluster_id, id = identity.node_id, "joined the cluster");
                    return Ok(identity);
                }
                Ok(JoinAnswer::Taken(_)) => "its place is in another cluster".to_owned(),
                Ok(JoinAnswer::Refused(refusal)) => {
                    return Err(BootstrapError::NoPlace(explained(&refusal, &join)));
                }
                Ok(JoinAnswer::Wait(reason)) => format!("{address}: {reason}"),
                Err(error) => error.to_string(),
            };
            if reminded.elapsed() >= REMIND_EVERY {
                reminded = Instant::now();
                tracing::warn!(waits_for, "waiting for a place in the cluster");
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Requests a member ID without writing it to disk, and returns the leader's decision.
    ///
    /// # Errors
    /// The last failure, if no leader decided within `patience`.
    pub(crate) async fn find_place(
        &self,
        patience: Duration,
    ) -> Result<Result<Identity, ChangeRefusal>, String> {
        let deadline = Instant::now() + patience;
        let (mut leader, mut reason) = (None, String::new());
        for address in self.addresses.iter().cycle() {
            if Instant::now() >= deadline {
                break;
            }
            let address = leader.take().unwrap_or_else(|| address.clone());
            reason = match self.ask(&address, self.join.clone()).await {
                Ok(JoinAnswer::Place(place) | JoinAnswer::Taken(place)) => {
                    let to_found = vec![place.id];
                    return Ok(Ok(self.identity(place, to_found)));
                }
                Ok(JoinAnswer::Refused(refusal)) => return Ok(Err(refusal)),
                Ok(JoinAnswer::Ask(address)) => {
                    leader = Some(address.clone());
                    format!("the leader, at {address}, does not answer")
                }
                Ok(JoinAnswer::Wait(reason)) => format!("{address}: {reason}"),
                Err(error) => error.to_string(),
            };
            tokio::time::sleep(ASK_EVERY).await;
        }
        Err(reason)
    }

    /// Whether the place of `identity`, which this node has taken, is gone: the leader says so within `patience`.
    pub(crate) async fn is_removed(&self, identity: &Identity, patience: Duration) -> bool {
        let join = Join { place: Some(identity.node_id), ..self.join.clone() };
        // All at once: one that hangs must not take the time of the others.
        let mut asked: FuturesUnordered<_> =
            self.addresses.iter().map(|address| self.lacks_place(address, identity, &join)).collect();
        let told = async {
            while let Some(answer) = asked.next().await {
                if let Some(is_removed) = answer {
                    return is_removed;
                }
            }
            false
        };
        tokio::time::timeout(patience, told).await.unwrap_or(false)
    }

    /// Whether the leader, as the node at `address` knows it, has no place for `join`; `None` when that node does not
    /// answer, or belongs to another cluster than `identity`.
    async fn lacks_place(&self, address: &str, identity: &Identity, join: &Join) -> Option<bool> {
        let (cluster_id, id) = (identity.cluster_id, identity.node_id);
        let hello = HelloV1::new(Lane::Vital, cluster_id, id, &identity.name, 0);
        if is_same_cluster(&self.processes.connect(address, &hello).await) != Some(true) {
            return None;
        }
        let mut leader = None;
        loop {
            let asked = leader.take();
            match self.ask(asked.as_deref().unwrap_or(address), join.clone()).await {
                Ok(JoinAnswer::Refused(refusal)) => {
                    return Some(matches!(refusal, ChangeRefusal::UnknownMember { .. }));
                }
                Ok(JoinAnswer::Taken(_)) => return Some(false),
                Ok(JoinAnswer::Place(_)) => return None,
                Ok(JoinAnswer::Ask(address)) => leader = Some(address),
                Ok(JoinAnswer::Wait(_)) => {}
                Err(_) if asked.is_none() => return None,
                // Whom it takes for the leader: there may be another one soon.
                Err(_) => {}
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    async fn ask(&self, address: &str, join: Join) -> Result<JoinAnswer, CallError> {
        let hello = HelloV1::new(Lane::Found, 0, 0, &self.join.name, 0);
        match once::ask(address, &hello, &self.processes, &RequestV1::Join(join)).await? {
            (ResponseV1::Join(answer), _) => Ok(answer),
            (ResponseV1::Failed(reason), _) => Err(CallError::Unanswered(format!("{address}: {reason}"))),
            (other, _) => Err(CallError::Unanswered(format!("{address}: unexpected answer: {other:?}"))),
        }
    }

    async fn write(&self, place: PlaceV1, to_found: Vec<u64>) -> Result<Identity, BootstrapError> {
        let identity = self.identity(place, to_found);
        self.dir.write_identity_off_thread(&identity).await?;
        Ok(identity)
    }

    /// Who this node is in `place`.
    fn identity(&self, place: PlaceV1, to_found: Vec<u64>) -> Identity {
        let initial_members = place.members.into_iter().map(|(id, member)| (id, member.into())).collect();
        let (cluster_id, node_id, name) = (place.cluster_id, place.id, self.join.name.clone());
        // The oldest level, so that the node can be downgraded until the cluster's level is raised.
        let level = LEVEL_OLDEST;
        Identity { cluster_id, node_id, name, initial_members, to_found, level }
    }
}

impl Identity {
    fn is_of(&self, place: &PlaceV1) -> bool {
        (self.cluster_id, self.node_id) == (place.cluster_id, place.id)
    }
}

#[cfg(test)]
mod tests;
