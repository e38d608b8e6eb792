//! Forming a cluster, exactly once.
//!
//! Every node starts with the same `initial_cluster`, in any order. Node ids are the ranks of the names; the
//! node with the first name is the *founder*.
//!
//! **Protocol.**
//! 1. *Gather.* The founder, with a blank disk, asks the other n - 1 members how they stand, until a majority,
//!    itself included, is blank with the same list, and ⌈n/2⌉ of the others say that they belong to no cluster. It
//!    draws the cluster's id at random and writes its identity, with the list of those who have not joined.
//! 2. *Invite.* A blank node asks the founder, again and again. The founder names the cluster; the node writes
//!    that invitation down and asks again with it. It takes no part in Raft yet.
//! 3. *Admit.* The founder takes the node off its list, on disk, and only then says that it is admitted. The
//!    node writes its identity and starts Raft.
//! 4. The founder starts the first term when a majority has joined.
//!
//! **Why no node takes part a second time with a blank disk.** It would have forgotten its votes and its log, and
//! a majority of such nodes loses what was acknowledged. A node takes part only when the founder's disk says that it
//! has joined. From then on the founder admits it only with its invitation, which is on its disk from before it
//! takes part until its identity replaces it. So a disk with the invitation has never promised anything, and
//! whoever has joined and has none lost its disk: it is refused. A crash at any point in between, on either
//! side, repeats a step.
//!
//! **Why there is no second cluster when the founder loses its disk.** What was acknowledged is on a majority, so
//! ⌊n/2⌋ of the others take part at least. The founder goes on only when ⌈n/2⌉ of the others deny that there is a
//! cluster. That makes n, and there are only n - 1 others: one node would be in both. Nor does it join the old
//! cluster later: who has denied that there is one accepts no admission that it asked for before ([`Word`]). That is
//! why 3 nodes form a cluster only when all of them are there, and 5 when 4 are: with fewer the founder could not
//! tell a first start from a lost disk.
//!
//! **Clusters that have outgrown the list.** The argument above covers only the initial members. The founder
//! therefore also stops if a member of any cluster calls it. If those members are unreachable, only a manual
//! [`BootstrapPolicy`] prevents a second cluster; see also [`crate::store::superseded`].
//!
//! **Why the id is random.** Were it derived from the list, as others do, a node that lost its disk would come back
//! as an empty member of the same cluster.
//!
//! **Known shortcomings.**
//! - When the founder and other members lose their disks at once, more than the cluster can lose anyway, the
//!   nodes may form a new one, unless the policy is manual.
//! - A node whose disk is lost between invitation and admission may be refused, though it never took part.
//! - While the founder is down, nobody joins for the first time, and a node that lost its disk waits instead of
//!   being refused.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::codec;
use crate::command::level::{LEVEL_LATEST, LEVEL_OLDEST};
use crate::consensus::member::Member;
use crate::disk::data_dir::{BOOTSTRAP, DataDir, Identity};
use crate::membership::initial::{
    BootstrapError, BootstrapPolicy, REMIND_EVERY, describe, level_of, majority, outside_min, wire,
};
use crate::peer::greet::{Answering, Caller, greet};
use crate::peer::hello::{HELLO_TIMEOUT, HelloV1, Lane, Own};
use crate::peer::link::CallError;
use crate::peer::members::Processes;
use crate::peer::message::{FoundAnswerV1, FoundV1, RequestV1, ResponseV1};
use crate::peer::net::{TcpListener, TcpStream};
use crate::peer::{frame, once};

/// How long a node with a blank disk waits before it asks again.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// The same when the founder got the question and could not answer, for instance because its disk is full.
const ASK_AGAIN_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Connections that a node with a blank disk answers at once.
const CONNECTIONS_MAX: usize = 64;

/// A node without an identity that waits for its cluster.
pub(crate) struct Blank {
    pub(crate) dir: Arc<DataDir>,
    pub(crate) name: String,
    /// The configured members, as [`ranked`](crate::membership::initial::ranked) gives them.
    pub(crate) members: Vec<(u64, Member)>,
    /// The cluster that it was invited to before it stopped.
    pub(crate) invited_to: Option<u128>,
    /// What it has told others of itself.
    pub(crate) word: Mutex<Word>,
    pub(crate) processes: Arc<Processes>,
    pub(crate) policy: BootstrapPolicy,
}

/// Keeps a node from joining a cluster after it has denied that there is one: the founder may have lost its disk
/// since it admitted the node, and form another.
#[derive(Debug, Default)]
pub(crate) struct Word {
    /// How often it said that it belongs to no cluster.
    denials: u64,
    /// The cluster that it is admitted to, from before that is on disk.
    joins: Option<u128>,
}

/// Waits until `blank` belongs to a cluster, and writes that down. Meanwhile it answers on `listener` only how it
/// stands.
pub(crate) async fn found(blank: Blank, listener: &TcpListener) -> Result<Identity, BootstrapError> {
    let joined = async {
        match blank.members.first() {
            Some((_, founder)) if founder.name != blank.name => blank.join(founder).await,
            _ => blank.form().await,
        }
    };
    tokio::select! {
        joined = joined => joined,
        never = blank.answer(listener) => match never {},
    }
}

/// Waits until `blank`, the founder, may bootstrap, but writes nothing.
pub(crate) async fn await_clearance(blank: Blank, listener: &TcpListener) -> Result<(), BootstrapError> {
    tokio::select! {
        gathered = blank.gather() => gathered.map(drop),
        never = blank.answer(listener) => match never {},
    }
}

impl Word {
    /// Whether it may join: not when it has denied that since the `denials` before it asked.
    fn join(&mut self, cluster_id: u128, denials: u64) -> bool {
        let may_join = self.denials == denials;
        if may_join {
            self.joins = Some(cluster_id);
        }
        may_join
    }

    /// Whether it may say that it belongs to no cluster; else that cluster.
    fn deny(&mut self) -> Result<(), u128> {
        self.joins.map_or(Ok(()), Err)?;
        self.denials += 1;
        Ok(())
    }
}

impl Blank {
    fn word(&self) -> MutexGuard<'_, Word> {
        // Nothing panics while it is held.
        self.word.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn node_id(&self) -> u64 {
        self.members.iter().find(|(_, member)| member.name == self.name).map_or(0, |(id, _)| *id)
    }

    /// Writes an identity in `cluster_id`, durably.
    async fn write(
        &self,
        cluster_id: u128,
        to_found: Vec<u64>,
        level: u16,
    ) -> Result<Identity, BootstrapError> {
        let (name, initial_members) = (self.name.clone(), self.members.clone());
        let identity =
            Identity { cluster_id, node_id: self.node_id(), name, initial_members, to_found, level };
        self.dir.write_identity_off_thread(&identity).await?;
        Ok(identity)
    }

    /// On the founder.
    async fn form(&self) -> Result<Identity, BootstrapError> {
        let level = self.gather().await?;
        // 0 stands for no cluster.
        let cluster_id = rand::random::<u128>().max(1);
        let node_id = self.node_id();
        let others = self.members.iter().map(|(id, _)| *id).filter(|id| *id != node_id).collect();
        let identity = self.write(cluster_id, others, level).await?;
        tracing::info!(cluster_id = format!("{cluster_id:032x}"), "formed a cluster");
        Ok(identity)
    }

    /// Asks the others until a cluster can be formed, and there certainly is none. Gives the level that all who are
    /// there know.
    async fn gather(&self) -> Result<u16, BootstrapError> {
        let (majority, outside_min) = (majority(self.members.len()), outside_min(self.members.len()));
        let (begun, mut reminded) = (Instant::now(), Instant::now());
        let is_permitted = || !self.policy.is_manual || self.dir.path().join(BOOTSTRAP).exists();
        if !is_permitted() {
            tracing::info!("{}", self.bootstrap_advice());
        }
        loop {
            let (mut blank, mut outside) = (1, 0);
            let (mut missing, mut level) = (Vec::new(), LEVEL_LATEST);
            for (member, answer) in self.ask_others().await {
                match answer {
                    Ok((FoundAnswerV1::Blank, version)) => {
                        (blank, outside) = (blank + 1, outside + 1);
                        level = level.min(level_of(version));
                    }
                    Ok((FoundAnswerV1::OtherList(list), _)) => {
                        outside += 1;
                        missing.push(format!("{member} has initial_cluster {list}"));
                    }
                    Ok((FoundAnswerV1::Restored, _)) => {
                        return Err(BootstrapError::Restored(member.peer.clone()));
                    }
                    Ok(_) => return Err(already_formed(&self.name, member)),
                    Err(error) => missing.push(unreached(member, &error)),
                }
            }
            if let Some((caller, _)) = self.processes.foreign_caller.borrow().clone() {
                return Err(BootstrapError::KnownElsewhere(caller));
            }
            let is_agreed = blank >= majority && outside >= outside_min;
            if is_agreed && begun.elapsed() >= self.policy.listen_for && is_permitted() {
                return Ok(level);
            }
            if reminded.elapsed() >= REMIND_EVERY {
                reminded = Instant::now();
                tracing::warn!(
                    "{}",
                    if is_agreed { self.bootstrap_advice() } else { self.waits_for(&missing) }
                );
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// On the others: asks the founder until it is admitted.
    async fn join(&self, founder: &Member) -> Result<Identity, BootstrapError> {
        tracing::info!(%founder, "data_dir is empty: waiting for the founder to form the cluster");
        let mut invited_to = self.invited_to;
        let mut reminded = Instant::now();
        loop {
            let denials = self.word().denials;
            let mut pause = ASK_EVERY;
            let obstacle = match self.ask(founder, invited_to).await.map(|(answer, _)| answer) {
                Ok(FoundAnswerV1::Invited { cluster_id }) if cluster_id != 0 => {
                    // Its own id among those who have not joined makes it an invitation.
                    self.write(cluster_id, vec![self.node_id()], LEVEL_OLDEST).await?;
                    invited_to = Some(cluster_id);
                    continue;
                }
                Ok(FoundAnswerV1::Admitted { cluster_id }) if invited_to == Some(cluster_id) => {
                    if !self.word().join(cluster_id, denials) {
                        continue;
                    }
                    let identity = self.write(cluster_id, Vec::new(), LEVEL_OLDEST).await?;
                    tracing::info!(cluster_id = format!("{cluster_id:032x}"), "joined the cluster");
                    return Ok(identity);
                }
                Ok(FoundAnswerV1::Lost { .. }) => return Err(already_formed(&self.name, founder)),
                Ok(FoundAnswerV1::Restored) => return Err(BootstrapError::Restored(founder.peer.clone())),
                Ok(FoundAnswerV1::Blank) => None,
                Ok(FoundAnswerV1::OtherList(list)) => Some(format!("{founder} has initial_cluster {list}")),
                Ok(FoundAnswerV1::FormedWith { members, .. }) => {
                    // The founder may itself have joined a restored member.
                    let mut responses = self.ask_others().await.into_iter();
                    if let Some((restored, _)) =
                        responses.find(|(_, response)| matches!(response, Ok((FoundAnswerV1::Restored, _))))
                    {
                        return Err(BootstrapError::Restored(restored.peer.clone()));
                    }
                    pause = ASK_AGAIN_AFTER_FAILURE;
                    Some(format!(
                        "the cluster of {founder} was bootstrapped with {members}, which differs from initial_cluster. \
                         Correct the list, or start this node with --join {}",
                        founder.peer
                    ))
                }
                Ok(answer) => Some(format!("unexpected answer of {founder}: {answer:?}")),
                Err(error) => {
                    if let CallError::Unanswered(_) = error {
                        pause = ASK_AGAIN_AFTER_FAILURE;
                    }
                    Some(unreached(founder, &error))
                }
            };
            if reminded.elapsed() >= REMIND_EVERY {
                reminded = Instant::now();
                tracing::warn!("{}", self.waits_to_join(founder, obstacle).await);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// What keeps this node, which is not the founder, from joining. `obstacle` is what the founder said, unless it waits
    /// itself.
    async fn waits_to_join(&self, founder: &Member, obstacle: Option<String>) -> String {
        let (mut missing, mut formed) = (Vec::from_iter(obstacle), Vec::new());
        for (member, answer) in self.ask_others().await {
            match answer {
                Ok((answer, _)) if answer.tells_of_a_cluster() => formed.push(member.to_string()),
                Err(error) if member != founder => missing.push(unreached(member, &error)),
                _ => {}
            }
        }
        if missing.is_empty() && formed.is_empty() && self.policy.is_manual {
            return self.bootstrap_advice();
        }
        if missing.is_empty() {
            missing.push(format!("a node that {founder} does not reach"));
        }
        if formed.is_empty() {
            return self.waits_for(&missing);
        }
        // Either this node has never been there, or it lost its disk: the founder knows.
        let (formed, missing) = (formed.join(", "), missing.join("; "));
        format!(
            "data_dir is empty, and there is a cluster already, with {formed}: {founder} has to let this node join; in the way: {missing}"
        )
    }

    fn bootstrap_advice(&self) -> String {
        let founder = self.members.first().map_or("", |(_, member)| &member.name);
        format!(
            "data_dir is empty and bootstrap is manual. If the cluster is new, run `hearth cluster bootstrap` on \
             {founder}. If another node was restored, start this one with --join. If only this node lost its \
             disk, start it once with --rejoin"
        )
    }

    /// Who has to be there before there is a cluster, and who is not.
    fn waits_for(&self, missing: &[String]) -> String {
        let all = self.members.len();
        let needed = match outside_min(all) + 1 {
            needed if needed == all => format!("all {all} nodes"),
            needed => format!("{needed} of {all} nodes"),
        };
        format!("first start: waiting for a majority, {needed} must be up; missing={}", missing.join("; "))
    }

    async fn ask_others(&self) -> Vec<(&Member, Result<(FoundAnswerV1, u16), CallError>)> {
        let others = self.members.iter().filter(|(_, member)| member.name != self.name);
        join_all(others.map(|(_, member)| async move { (member, self.ask(member, None).await) })).await
    }

    /// How `member` stands, and the version of the protocol that it speaks.
    async fn ask(
        &self,
        member: &Member,
        invited_to: Option<u128>,
    ) -> Result<(FoundAnswerV1, u16), CallError> {
        let to = self.members.iter().find(|(_, known)| known == member).map_or(0, |(id, _)| *id);
        let hello = HelloV1::new(Lane::Found, 0, 0, &self.name, to);
        let question = FoundV1 { cluster_id: invited_to, members: wire(&self.members) };
        match once::ask(&member.peer, &hello, &self.processes, &RequestV1::Found(question)).await? {
            (ResponseV1::Found(answer), version) => Ok((answer, version)),
            (ResponseV1::Failed(reason), _) => Err(CallError::Unanswered(reason)),
            (other, _) => Err(CallError::Unanswered(format!("unexpected answer: {other:?}"))),
        }
    }

    /// Says how this node stands, to whoever asks.
    async fn answer(&self, listener: &TcpListener) -> Infallible {
        let mut answering = Answering::new(CONNECTIONS_MAX);
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        answering.push(tokio::time::timeout(HELLO_TIMEOUT, self.answer_one(stream)));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a peer connection");
                        tokio::time::sleep(ASK_EVERY).await;
                    }
                },
                Some(answered) = answering.next() => if let Ok(Err(error)) = answered {
                    tracing::debug!(%error, "peer connection ended");
                },
            }
        }
    }

    async fn answer_one(&self, stream: TcpStream) -> io::Result<()> {
        let blank = Own { cluster_id: 0, node_id: 0, name: &self.name };
        let Some(caller) = greet(stream, &blank, &self.processes).await? else { return Ok(()) };
        let Caller { mut reader, mut writer, .. } = caller;
        reader.accept(Lane::Found.frame_bytes_max());
        let Some(frame) = reader.next().await? else { return Ok(()) };
        let RequestV1::Found(question) = codec::decode("request", &frame.body)? else { return Ok(()) };
        let answer = match self.word().deny() {
            Err(cluster_id) => FoundAnswerV1::Member { cluster_id },
            Ok(()) if question.members == wire(&self.members) => FoundAnswerV1::Blank,
            Ok(()) => FoundAnswerV1::OtherList(describe(&self.members)),
        };
        writer.write_all(&frame::encode("response", frame.id, &ResponseV1::Found(answer))?).await
    }
}

/// `n3 at 127.0.0.1:7082: Connection refused (os error 111)`.
fn unreached(member: &Member, error: &CallError) -> String {
    match error {
        // It begins with the address.
        CallError::NotSent(reason) | CallError::TooOld(reason) => format!("{} at {reason}", member.name),
        CallError::Unanswered(reason) => format!("{} at {}: {reason}", member.name, member.peer),
    }
}

fn already_formed(own: &str, member: &Member) -> BootstrapError {
    let (own, name, peer) = (own.to_owned(), member.name.clone(), member.peer.clone());
    BootstrapError::AlreadyFormed { own, name, peer }
}

#[cfg(test)]
mod tests;
