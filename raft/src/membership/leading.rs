//! What a leader does with a change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::RaftMetrics;
use openraft::{ChangeMembers, Instant as _, Precondition, ServerState};
use tokio::time::Instant;

use crate::command::Command;
use crate::command::level::LEVEL_LATEST;
use crate::command::op::{Op, Txn};
use crate::consensus::elections::Obstacle;
use crate::consensus::local::Local;
use crate::consensus::member::{Member, Role};
use crate::consensus::types::{Membership, TypeConfig};
use crate::disk::data_dir::ID_MIN;
use crate::membership::change::{Change, ChangeRequest, Changed, Step};
use crate::membership::due::Circumstances;
use crate::membership::plan::{Members, Misplaced, Planned, Seen};
use crate::membership::refusal::ChangeRefusal;
use crate::peer::hello::Lane;
use crate::peer::members::Places;
use crate::peer::peers::Peers;
use crate::state::machine::Raft;

/// How often a leader looks whether something is to be changed.
const TICK: Duration = Duration::from_millis(250);
/// Pause before openraft is asked again that has not finished the change before.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How often a node that does not lead asks one of the others whether it is a member.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// For how long it waits for the answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// How members come and go by themselves.
#[derive(Debug, Clone)]
pub struct MemberOptions {
    /// What this node is to be when it joins.
    pub role: Role,
    /// Whether a leader promotes learners that are to vote.
    pub auto_promote: bool,
    /// Entries of the log that a learner may lack to get a vote.
    pub promote_lag_entries: u64,
    /// A voter that did not answer the leader for so long is removed; `None`: never.
    pub remove_dead_after: Option<Duration>,
}

/// Makes changes, one at a time, while this node leads.
pub(crate) struct Leading {
    raft: Raft,
    peers: Arc<Peers>,
    local: Arc<Local>,
    options: MemberOptions,
    election_timeout_min: Duration,
    /// A member that has not answered for so long is not counted on.
    reachable_within: Duration,
    /// Held while a change is made.
    one: Arc<tokio::sync::Mutex<()>>,
    /// The change that is made, for those who wait in vain.
    underway: Mutex<String>,
    /// Places that were made so late that no node was told of them.
    pub(crate) untold: Mutex<BTreeSet<u64>>,
}

impl Leading {
    pub(crate) fn new(
        raft: Raft,
        peers: Arc<Peers>,
        local: Arc<Local>,
        options: MemberOptions,
        election_timeouts: (Duration, Duration),
    ) -> Arc<Self> {
        let (election_timeout_min, election_timeout_max) = election_timeouts;
        Arc::new(Self {
            raft,
            peers,
            local,
            options,
            election_timeout_min,
            reachable_within: 2 * election_timeout_max,
            one: Arc::default(),
            underway: Mutex::default(),
            untold: Mutex::default(),
        })
    }

    /// Makes or plans what `request` wants, until `deadline`.
    ///
    /// # Errors
    /// [`ChangeRefusal`]; `NotLeader` when another node has to be asked.
    pub(crate) async fn make(
        &self,
        request: &ChangeRequest,
        deadline: Instant,
    ) -> Result<Changed, ChangeRefusal> {
        let lag_max = self.options.promote_lag_entries;
        let one = self.turn(&request.change.to_string(), deadline).await?;
        let seen = match request.change {
            // It does not vote yet, so it does not matter who answers. And whom it replaces may be silent for good.
            Change::Add { .. } => self.seen()?,
            _ => self.seen_anew(deadline).await?,
        };
        let mut planned = seen.plan(request, 0, lag_max)?;
        let leader = self.name(&seen, seen.leader);
        let mut changed = Changed {
            before: seen.summaries(&seen.members),
            after: seen.summaries(&seen.members),
            leader_before: leader.clone(),
            leader_after: leader,
            revision: None,
        };
        if request.step == Step::Make && matches!(request.change, Change::Add { .. }) {
            let new_id = self.new_id(deadline).await?;
            planned = seen.plan(request, new_id, lag_max)?;
        }
        if let Planned::Members(next) | Planned::AfterHandover(next) = &planned {
            changed.after = seen.summaries(next);
        }
        if request.step == Step::Plan {
            return Ok(changed);
        }
        match planned {
            Planned::Members(next) => {
                changed.revision = Some(self.replicate(one, &seen, next, deadline).await?);
            }
            Planned::Leader(to) => {
                let leader = self.hand_over(&seen, to, &BTreeSet::new(), deadline).await?;
                changed.leader_after = self.name(&seen, leader);
            }
            Planned::AfterHandover(next) => {
                let leaving = seen.members.voters.difference(&next.voters).copied().collect();
                let leader = self.hand_over(&seen, None, &leaving, deadline).await?;
                return Err(ChangeRefusal::NotLeader(Some(leader)));
            }
        }
        Ok(changed)
    }

    /// Waits until no other change is made. How the members stand is to be looked at behind it.
    ///
    /// # Errors
    /// `Underway`.
    pub(crate) async fn turn(
        &self,
        why: &str,
        deadline: Instant,
    ) -> Result<tokio::sync::OwnedMutexGuard<()>, ChangeRefusal> {
        let one = tokio::time::timeout_at(deadline, Arc::clone(&self.one).lock_owned()).await;
        let mut underway = self.underway();
        let one = one.map_err(|_| ChangeRefusal::Underway(underway.clone()))?;
        why.clone_into(&mut underway);
        Ok(one)
    }

    /// How long voters are loyal to a leader that they do not hear.
    pub(crate) fn loyal(&self) -> Duration {
        self.reachable_within / 2
    }

    fn underway(&self) -> MutexGuard<'_, String> {
        // Nothing panics while it is held.
        self.underway.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn name(&self, seen: &Seen, id: u64) -> String {
        seen.members.all.get(&id).map_or_else(|| format!("node {id}"), |member| member.name.clone())
    }

    /// How the members stand.
    ///
    /// # Errors
    /// `NotLeader`.
    pub(super) fn seen(&self) -> Result<Seen, ChangeRefusal> {
        self.seen_within(self.reachable_within)
    }

    /// The same, where only who has answered within `silence_max` counts as reachable.
    fn seen_within(&self, silence_max: Duration) -> Result<Seen, ChangeRefusal> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        // A leader that has removed itself leads for a moment longer. openraft panics when it is asked for one more change.
        let votes = metrics.membership_config.membership().voter_ids().any(|id| id == metrics.id);
        if metrics.state != ServerState::Leader || metrics.current_leader != Some(metrics.id) || !votes {
            let leader = metrics.current_leader.filter(|leader| *leader != metrics.id);
            return Err(ChangeRefusal::NotLeader(leader));
        }
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.iter().flatten();
        let lag = |matched: u64| last.saturating_sub(matched);
        let lag_entries = matched.filter_map(|(id, at)| Some((*id, lag(at.as_ref()?.index)))).collect();
        let members = Members::from(metrics.membership_config.membership());
        let others = members.all.keys().copied().filter(|id| *id != metrics.id);
        let behind = others.filter(|id| self.peers.processes.is_behind(LEVEL_LATEST, *id)).collect();
        let reachable = reachable(&metrics, silence_max);
        Ok(Seen {
            leader: metrics.id,
            membership: *metrics.membership_config.log_id(),
            places: self.places(&reachable),
            reachable,
            lag_entries,
            behind,
            members,
        })
    }

    /// How the members stand by what they answer from now on, once all have answered or had the time to. Who has died a
    /// moment ago would still count by [`Leading::seen`], and a change that needs its vote would stop the cluster. And a
    /// leader that has just begun has heard of nobody yet.
    pub(super) async fn seen_anew(&self, deadline: Instant) -> Result<Seen, ChangeRefusal> {
        let begun = Instant::now();
        // The change itself needs time as well, however long the election timeouts are.
        let until = begun + self.reachable_within.min(deadline.saturating_duration_since(begun) / 2);
        loop {
            let seen = self.seen_within(begun.elapsed())?;
            let mut expected = seen.members.all.iter().filter(|(_, member)| !member.awaited);
            if expected.all(|(id, _)| seen.reachable.contains(id)) || Instant::now() >= until {
                return Ok(seen);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// An id that no member ever had: the log index of an entry that changes nothing.
    pub(crate) async fn new_id(&self, deadline: Instant) -> Result<u64, ChangeRefusal> {
        let nothing = Command::encode(&Op::Txn(Txn::default()))
            .map_err(|error| ChangeRefusal::Impossible(error.to_string()))?;
        match self.local.propose_until(nothing, deadline).await {
            Ok(written) => Ok(ID_MIN + written.revision),
            // Whatever became of that entry, no member has the id.
            Err(_) => Err(ChangeRefusal::NotLeader(None)),
        }
    }

    /// Makes `next` the members, and gives the log index of the entry that did. Goes on when nobody waits any more. `one` is
    /// held from before `next` was planned; when the members are not those of `seen` any more, nothing is changed.
    pub(super) async fn replicate(
        &self,
        one: tokio::sync::OwnedMutexGuard<()>,
        seen: &Seen,
        next: Members,
        deadline: Instant,
    ) -> Result<u64, ChangeRefusal> {
        let (changes, retain) = in_steps(&seen.members, next);
        // The plan was made for these members, and for no others.
        let planned_for = Precondition::LastMembershipLogId { last_membership_log_id: seen.membership };
        let raft = self.raft.clone();
        let making = tokio::spawn(async move {
            let _one = one;
            loop {
                match raft.change_membership_if(changes.clone(), retain, [planned_for.clone()]).await {
                    Ok(response) => return Ok(response.log_id.index),
                    // The one before is not committed yet, or this leader has not committed anything.
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                    ))) if Instant::now() < deadline => tokio::time::sleep(RETRY_PAUSE).await,
                    Err(error) => return Err(error),
                }
            }
        });
        match tokio::time::timeout_at(deadline, making).await {
            Ok(Ok(Ok(index))) => Ok(index),
            Ok(Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))))) => {
                Err(ChangeRefusal::Impossible(error.to_string()))
            }
            Ok(Ok(Err(error))) => Err(ChangeRefusal::OutcomeUnknown(error.to_string())),
            Ok(Err(error)) => Err(ChangeRefusal::OutcomeUnknown(error.to_string())),
            Err(_) => Err(ChangeRefusal::OutcomeUnknown("no majority has agreed in time".to_owned())),
        }
    }

    /// Who leads in place of this node, if anybody does within this time.
    async fn successor(&self, within: Duration) -> Option<u64> {
        let own = *self.raft.node_id();
        let another = |metrics: &RaftMetrics<TypeConfig>| metrics.current_leader.is_some_and(|id| id != own);
        let changed = self.raft.wait(Some(within)).metrics(another, "another leader").await;
        changed.ok().and_then(|metrics| metrics.current_leader)
    }

    /// Has another voter lead, `to` if that is given, and says which one does.
    ///
    /// openraft takes any target, refuses writes from then on, and never forgets the target: a voter that does not take
    /// over would leave the cluster without writes until the others' election timeouts end. So the next one is asked
    /// soon.
    async fn hand_over(
        &self,
        seen: &Seen,
        to: Option<u64>,
        leaving: &BTreeSet<u64>,
        deadline: Instant,
    ) -> Result<u64, ChangeRefusal> {
        let done = |leader: u64| match to {
            Some(to) if to != leader => Err(ChangeRefusal::Impossible(format!(
                "{} did not take over in time; {} leads now",
                self.name(seen, to),
                self.name(seen, leader)
            ))),
            _ => Ok(leader),
        };
        let mut candidates: Vec<u64> = seen.members.voters.difference(leaving).copied().collect();
        candidates.retain(|id| *id != seen.leader && seen.reachable.contains(id));
        candidates.sort_by_key(|id| (Some(*id) != to, seen.lag_entries.get(id).copied().unwrap_or(u64::MAX)));
        let mut was_asked = false;
        for candidate in &candidates {
            let Some(member) = seen.members.all.get(candidate) else { continue };
            let refusal = match self.peers.is_sound(*candidate, &member.peer, self.election_timeout_min).await
            {
                Ok(true) => None,
                // It may only be busy, and the next one is asked soon.
                Err(_) if Some(*candidate) != to => None,
                Ok(false) => Some(ChangeRefusal::Impossible(format!(
                    "{} cannot lead: its data differ from those of the majority",
                    self.name(seen, *candidate)
                ))),
                Err(_) => Some(ChangeRefusal::Unreachable { member: self.name(seen, *candidate) }),
            };
            match refusal {
                Some(refusal) if Some(*candidate) == to => return Err(refusal),
                Some(_) => continue,
                None => was_asked = true,
            }
            if let Err(error) = self.raft.trigger().transfer_leader(*candidate).await {
                return Err(ChangeRefusal::OutcomeUnknown(error.to_string()));
            }
            if let Some(leader) = self.successor(self.election_timeout_min).await {
                return done(leader);
            }
        }
        if !was_asked {
            return Err(ChangeRefusal::Impossible("no other voter can lead".to_owned()));
        }
        // Whoever was asked may still be writing its vote to disk.
        match self.successor(deadline.saturating_duration_since(Instant::now())).await {
            Some(leader) => done(leader),
            None => Err(ChangeRefusal::OutcomeUnknown("no other voter took over in time".to_owned())),
        }
    }

    /// Looks after the members for as long as this node runs; see [`crate::membership::due`].
    pub(crate) async fn tend(self: Arc<Self>) {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Since when each voter has not answered this leader.
        let mut silent: HashMap<u64, Instant> = HashMap::new();
        let mut is_member = true;
        let (mut asked, mut asked_at) = (0, Instant::now());
        loop {
            tick.tick().await;
            self.note_membership();
            if is_member != self.removed().is_none() {
                is_member = !is_member;
                match is_member {
                    true => self.local.elections.allow(Obstacle::Removal),
                    false => self.local.elections.hold_off(Obstacle::Removal),
                }
                match self.removed() {
                    Some(reason) => tracing::warn!(reason, "this node is no member any more; stop it"),
                    None => tracing::info!("this node is a member again"),
                }
            }
            let Ok(seen) = self.seen() else {
                silent.clear();
                if asked_at.elapsed() >= ASK_INTERVAL {
                    asked_at = Instant::now();
                    asked = self.ask_whether_member(asked).await;
                }
                continue;
            };
            silent.retain(|id, _| !seen.reachable.contains(id));
            for id in seen.members.voters.difference(&seen.reachable) {
                silent.entry(*id).or_insert_with(Instant::now);
            }
            if let Err(error) = self.tend_once(&seen, &silent).await {
                tracing::warn!(%error, "the members could not be changed; it is tried again");
            }
        }
    }

    /// Calls the member with the next id after `last`, which refuses who is none any more; gives the id. A removed node is not
    /// called by anybody, and one without a vote has no reason to call: it would wait for a leader for ever.
    async fn ask_whether_member(&self, last: u64) -> u64 {
        let (membership, own_id) = (self.membership(), *self.raft.node_id());
        let others = || membership.nodes().filter(|(id, _)| **id != own_id);
        let Some((id, member)) = others().find(|(id, _)| **id > last).or_else(|| others().next()) else {
            return 0;
        };
        let hello = self.peers.hello(Lane::Vital, *id);
        // The refusal is noted with the call, and who does not answer tells nothing.
        drop(tokio::time::timeout(ASK_TIMEOUT, self.peers.processes.connect(&member.peer, &hello)).await);
        *id
    }

    async fn tend_once(&self, seen: &Seen, silent: &HashMap<u64, Instant>) -> Result<(), ChangeRefusal> {
        // Who is at it has the say. And nobody else is until this is done: a plan for the members of before would undo
        // what was changed meanwhile.
        let Ok(one) = Arc::clone(&self.one).try_lock_owned() else { return Ok(()) };
        let membership = self.membership();
        let deadline = Instant::now() + self.reachable_within;
        if membership.get_joint_config().len() > 1 {
            // A leader before this one did not finish it.
            "finish a change".clone_into(&mut self.underway());
            let index = self.replicate(one, seen, finished(&membership), deadline).await?;
            tracing::info!(index, "finished a change of the members that was half done");
            return Ok(());
        }
        self.warn_of_misplaced(seen);
        let due_after = self.options.remove_dead_after;
        let is_dead = |since: &Instant| due_after.is_some_and(|after| since.elapsed() >= after);
        let circumstances = Circumstances {
            dead: silent.iter().filter(|(_, since)| is_dead(since)).map(|(id, _)| *id).collect(),
            promotes: self.options.auto_promote,
            lag_max: self.options.promote_lag_entries,
            seen,
        };
        let Some((why, next)) = circumstances.due() else { return Ok(()) };
        why.clone_into(&mut self.underway());
        if !next.voters.contains(&seen.leader) {
            // The next leader makes the change, so that nobody waits for an election. Not one that is to leave as well.
            let leaving = seen.members.all.values().filter_map(|member| member.replaces).collect();
            match self.hand_over(seen, None, &leaving, deadline).await {
                Ok(leader) => {
                    tracing::info!(leader, "handed leadership over, so that this node can leave: {why}");
                    return Ok(());
                }
                // There is none: then there is an election behind the change.
                Err(ChangeRefusal::Impossible(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let index = self.replicate(one, seen, next, deadline).await?;
        tracing::info!(index, "members: {why}");
        Ok(())
    }

    fn warn_of_misplaced(&self, seen: &Seen) {
        for Misplaced { name, peer, other } in seen.misplaced() {
            if self.peers.processes.refused.is_due(format!("{name} at {peer}")) {
                tracing::warn!(
                    "{name} says that it is at {peer}, which is the address of {other}: correct the peer_advertise of {name}, and restart it"
                );
            }
        }
    }

    /// Where the members in `answering` say that they are. One that is silent may have been moved since it said so.
    fn places(&self, answering: &BTreeSet<u64>) -> BTreeMap<u64, Places> {
        let (own_id, processes) = (*self.raft.node_id(), &self.peers.processes);
        let own = processes.introduction();
        let own = Places { peer: own.peer, http: own.http };
        let own = (!own.peer.is_empty()).then_some((own_id, own));
        let others = answering.iter().filter(|id| **id != own_id);
        others.filter_map(|id| Some((*id, processes.places(*id)?))).chain(own).collect()
    }

    /// Where the member `id` listens to its peers.
    pub(crate) fn address(&self, id: u64) -> Option<String> {
        let said = self.peers.processes.places(id).map(|places| places.peer);
        said.or_else(|| self.membership().get_node(&id).map(|member| member.peer.clone()))
    }

    fn membership(&self) -> Membership {
        self.raft.server_metrics().borrow_watched().membership_config.membership().clone()
    }

    /// Has the others told by which membership this node goes, and found where that has them.
    fn note_membership(&self) {
        let stored = Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config);
        self.peers.processes.note_membership(&stored);
    }

    /// Why this node is no member any more; `None` while it is one, as far as it knows.
    pub(crate) fn removed(&self) -> Option<String> {
        let stored = Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config);
        let (id, index) = (*self.raft.node_id(), stored.log_id().map_or(0, |id| id.index));
        // While it catches up, the memberships go by from before it joined.
        let has_joined = index > id.saturating_sub(ID_MIN);
        if has_joined && stored.nodes().next().is_some() && stored.get_node(&id).is_none() {
            return Some(format!("it was removed at log index {index}"));
        }
        let refusing = self.peers.processes.refusing();
        match refusing.is_empty() {
            true => None,
            false => Some(format!("refused as no member by {}", refusing.join(", "))),
        }
    }
}

/// Who has answered the leader within `silence_max`, itself included.
fn reachable(metrics: &RaftMetrics<TypeConfig>, silence_max: Duration) -> BTreeSet<u64> {
    let heard = metrics.heartbeat.iter().flatten();
    let heard = heard.filter(|(_, at)| at.is_some_and(|at| at.into_inner().elapsed() <= silence_max));
    heard.map(|(id, _)| *id).chain([metrics.id]).collect()
}

/// How openraft gets from `old` to `next`, and whether it keeps voters that lose their vote as members.
///
/// Their records go through the joint membership as well: a leader that has to finish it sees by them who stays.
fn in_steps(old: &Members, next: Members) -> (ChangeMembers<u64, Member>, bool) {
    let leaving = old.voters.iter().filter(|id| !next.all.contains_key(id));
    let leaving: Vec<(u64, Member)> =
        leaving.filter_map(|id| Some((*id, old.all.get(id)?.clone()))).map(as_leaving).collect();
    let retain = leaving.is_empty();
    let mut all = next.all;
    all.extend(leaving);
    let changes = vec![ChangeMembers::ReplaceAllNodes(all), ChangeMembers::ReplaceAllVoters(next.voters)];
    (ChangeMembers::Batch(changes), retain)
}

/// A voter that leaves has the role of one; who becomes a learner has that of a learner.
fn as_leaving((id, member): (u64, Member)) -> (u64, Member) {
    (id, Member { role: Role::Voter, ..member })
}

/// What a joint membership leads to.
fn finished(membership: &Membership) -> Members {
    let mut members = Members::from(membership);
    let before = membership.get_joint_config().first().cloned().unwrap_or_default();
    let voters = members.voters.clone();
    members
        .all
        .retain(|id, member| voters.contains(id) || !before.contains(id) || member.role == Role::Learner);
    members
}

#[cfg(test)]
mod tests;
