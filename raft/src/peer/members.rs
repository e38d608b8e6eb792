//! Who may speak to this node, and for whom.
//!
//! **Members.** A hello proves that its caller knows the cluster's id, which is drawn at random, and which no
//! refusal tells. Beyond that the caller must be in the list of members that this node has:
//! - the replicated membership, as it stands in the log: learners are in it as soon as the leader has proposed them,
//!   and the leader is the only one that calls them before they have it themselves;
//! - before anything was replicated here, the initial members, which the founder told together with the id. So
//!   the first leader reaches members that know no membership yet.
//!
//! - or it goes by a later membership than this node, which was away meanwhile. All members that it knew may have been
//!   replaced, and the new ones have to reach it.
//!
//! Any other node gets no further than that: no vote, term, entry or snapshot of it reaches Raft or the disk. A node
//! that was removed is refused as soon as this one has the entry that removes it. It is told so, and remembers who said
//! it: [`Processes::refusing`].
//!
//! **Where members are.** Each process says at which addresses it is reached. That counts from then on, before it is in
//! the membership: so all members may move at once, as long as one of two finds the other. What the configuration says of
//! a member is tried as well, and what the membership says by now: openraft goes on replicating with the record that it
//! began with.
//!
//! **A member speaks for itself.** It asks for votes for itself, and appends and sends snapshots as the leader that
//! it is: [`check_candidate`], [`check_leader`].
//!
//! **One process a member.** A data directory that is copied, with a whole machine or from a volume's snapshot,
//! makes two processes that vote as one. Each start draws a number, its *incarnation*. A call by an unknown one is
//! checked where the member lives: whoever answers at the address in the list is the member, and the other process is
//! refused. When nobody listens there, the caller is let in once the connections of the process before it are gone
//! or silent. When nothing is heard from there at all, it is let in after a time that is longer than a pause. So a restart
//! goes through, and a copy does not, as long as the original runs.
//!
//! **Nobody comes back with an older log.** A process that was found to lack what its member had confirmed to this node is
//! refused from then on, with [`Refusal::Blank`] and its own name: no node says that of itself to who is let in. The
//! process notes it, and ends; see [`crate::store::shortened`].

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::command::level::LEVEL_OLDEST;
use crate::consensus::ids::VoteV1;
use crate::consensus::member::Member;
use crate::consensus::types::StoredMembership;
use crate::peer::connect::{ConnectError, Connection, connect, enter};
use crate::peer::frame::{SILENCE_MAX, invalid};
use crate::peer::hello::{HelloV1, IntroductionV1, Lane, ProcessV1, Refusal};
use crate::peer::reminders::Reminders;
use crate::peer::secure::PeerSecurity;

/// How long a member may take to answer at its address. Less than a caller waits to be let in.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Connections that one member may hold open at once; it needs a handful.
const CONNECTIONS_MAX: usize = 64;
/// Each election raises the term by one: a vote that is so far ahead is damaged, and would use terms up.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The process behind each member, as far as this one knows.
pub(crate) struct Processes {
    pub(crate) own: ProcessV1,
    /// Where this process listens to peers and to HTTP, as others reach it.
    places: Places,
    /// How peers prove who they are; `None` when everybody who reaches the port is taken for one.
    security: Option<Arc<PeerSecurity>>,
    /// One more than the log index of the newest membership in the log of this node; 0 without one. The first one of all
    /// has index 0.
    membership: AtomicU64,
    /// Who was refused, and when that was said.
    pub(crate) refused: Reminders,
    /// A std mutex, never held across an await.
    known: Mutex<HashMap<u64, watch::Sender<Option<ProcessV1>>>>,
    /// The same. Where members said that they are.
    said: Mutex<HashMap<u64, Places>>,
    /// The same. Name and peer address of each member by the newest membership in the log of this node.
    listed: Mutex<HashMap<u64, (String, String)>>,
    /// The same. Where members are by the configuration of this node.
    configured: Mutex<HashMap<u64, String>>,
    /// The same. Names of the members, by id, that do not know this node as one.
    refusing: Mutex<BTreeMap<u64, String>>,
    /// The same. Since when members whose process seems to have changed do not answer at their address.
    silent: Mutex<HashMap<u64, Instant>>,
    /// The same. Processes that lack log entries which their members had confirmed to this node.
    shortened: Mutex<HashMap<u64, ProcessV1>>,
    /// The member that found out the same about this process.
    shortened_by: watch::Sender<Option<u64>>,
    /// The last node that called this address for a cluster that this process is not in, and the
    /// ID of the member that it expected.
    pub(crate) foreign_caller: watch::Sender<Option<(String, u64)>>,
}

/// The addresses of a process, `host:port`; empty when it did not say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Places {
    pub(crate) peer: String,
    pub(crate) http: String,
}

/// Held by a connection from a member.
pub(crate) struct Line {
    known: watch::Receiver<Option<ProcessV1>>,
    process: ProcessV1,
}

impl Line {
    /// Resolves when another process speaks for the member.
    pub(crate) async fn taken_over(mut self) {
        // The sender is gone only with the store.
        drop(self.known.wait_for(|known| *known != Some(self.process)).await);
    }
}

impl Processes {
    /// To be called once at each start.
    pub(crate) fn new(places: Places, security: Option<Arc<PeerSecurity>>) -> Arc<Self> {
        Arc::new(Self {
            own: ProcessV1::start(),
            places,
            security,
            membership: AtomicU64::new(0),
            refused: Reminders::default(),
            known: Mutex::default(),
            said: Mutex::default(),
            listed: Mutex::default(),
            configured: Mutex::default(),
            refusing: Mutex::default(),
            silent: Mutex::default(),
            shortened: Mutex::default(),
            shortened_by: watch::Sender::new(None),
            foreign_caller: watch::Sender::new(None),
        })
    }

    /// How peers prove who they are, if they have to.
    pub(crate) fn security(&self) -> Option<&PeerSecurity> {
        self.security.as_deref()
    }

    /// How this process presents itself.
    pub(crate) fn introduction(&self) -> IntroductionV1 {
        let Places { peer, http } = self.places.clone();
        let membership = self.membership.load(Ordering::Relaxed).saturating_sub(1);
        IntroductionV1 { process: self.own, membership, peer, http }
    }

    /// Connects to the member that `hello` is for, at its address, or where it may be otherwise.
    pub(crate) async fn connect(&self, address: &str, hello: &HelloV1) -> Result<Connection, ConnectError> {
        let mut connection = self.reach(address, hello).await?;
        let meant = lock(&self.listed).get(&hello.to).map(|(name, _)| name.clone());
        if let Some(name) = meant.filter(|name| !connection.proof.is_of(name)) {
            return Err(ConnectError::OtherName { address: address.to_owned(), name });
        }
        let entered = enter(address, &mut connection, &self.introduction()).await;
        if hello.lane != Lane::Found {
            self.note_refusal(hello.to, entered.as_ref().err());
        }
        entered?;
        if let Some(there) = &connection.process {
            self.learn(hello.to, there.process);
            self.note_places(hello.to, there);
        }
        Ok(connection)
    }

    /// Tries all addresses at once: one that leads nowhere may take its time. The first answer counts.
    async fn reach(&self, address: &str, hello: &HelloV1) -> Result<Connection, ConnectError> {
        let others = match hello.lane {
            Lane::Found => Vec::new(),
            _ => self.other_addresses(hello.to, address),
        };
        if others.is_empty() {
            return connect(address, hello, self.security()).await;
        }
        // One that has joined may not have said where it is when this began.
        let known = std::iter::once(address).filter(|address| !address.is_empty());
        let all = known.chain(others.iter().map(String::as_str));
        let mut attempts: FuturesUnordered<_> = all.map(|at| connect(at, hello, self.security())).collect();
        let mut failed = Vec::new();
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(connection) => return Ok(connection),
                Err(error) => failed.push(error),
            }
        }
        // The address in the list is the one that people look at.
        let of_list = failed.iter().position(|error| error.address() == address);
        Err(failed.swap_remove(of_list.unwrap_or(0)))
    }

    /// Where the member `id` may be, beside `address`.
    fn other_addresses(&self, id: u64, address: &str) -> Vec<String> {
        let said = lock(&self.said).get(&id).map(|places| places.peer.clone());
        let listed = lock(&self.listed).get(&id).map(|(_, address)| address.clone());
        let configured = lock(&self.configured).get(&id).cloned();
        let mut others = Vec::new();
        for other in [said, listed, configured].into_iter().flatten() {
            if !other.is_empty() && other != address && !others.contains(&other) {
                others.push(other);
            }
        }
        others
    }

    /// Where the member `id` is by the configuration of this node.
    pub(crate) fn note_configured(&self, id: u64, address: &str) {
        lock(&self.configured).insert(id, address.to_owned());
    }

    /// Where the member `id` is, as its process says.
    pub(crate) fn note_places(&self, id: u64, process: &IntroductionV1) {
        if !process.peer.is_empty() {
            let places = Places { peer: process.peer.clone(), http: process.http.clone() };
            lock(&self.said).insert(id, places);
        }
    }

    /// Where the member `id` said that it is; `None` when it has said nothing to this process.
    pub(crate) fn places(&self, id: u64) -> Option<Places> {
        lock(&self.said).get(&id).cloned()
    }

    /// The newest membership in the log of this node; empty when there is none.
    pub(crate) fn note_membership(&self, stored: &StoredMembership) {
        self.membership.store(stored.log_id().map_or(0, |id| id.index + 1), Ordering::Relaxed);
        let listed = |(id, member): (&u64, &Member)| (*id, (member.name.clone(), member.peer.clone()));
        *lock(&self.listed) = stored.nodes().map(listed).collect();
    }

    fn note_refusal(&self, id: u64, error: Option<&ConnectError>) {
        match error {
            None => drop(lock(&self.refusing).remove(&id)),
            // Before it has a membership it may be too new for the others to know it.
            Some(ConnectError::Refused { refusal: Refusal::NotMember { name }, .. })
                if self.membership.load(Ordering::Relaxed) > 0 =>
            {
                lock(&self.refusing).insert(id, name.clone());
            }
            Some(ConnectError::Refused { refusal: Refusal::Blank { .. }, .. }) => {
                self.shortened_by.send_replace(Some(id));
            }
            Some(_) => {}
        }
    }

    /// The process of `member`, whose id is `id`, lacks log entries that it had confirmed to this node.
    pub(crate) fn note_shortened(&self, id: u64, member: &Member) {
        let process = lock(&self.known).get(&id).and_then(|process| *process.borrow());
        if let Some(process) = process {
            lock(&self.shortened).insert(id, process);
        }
        if self.refused.is_due(format!("{member} lacks log entries")) {
            tracing::warn!(
                %member,
                "a member lacks log entries that it had confirmed: an older copy of its data directory was put back, or its disk lost them; it is refused until it is started with --rejoin"
            );
        }
    }

    /// Waits until a member finds that about this process, and gives its id.
    pub(crate) async fn found_shortened(&self) -> u64 {
        let mut by = self.shortened_by.subscribe();
        loop {
            if let Some(id) = *by.borrow_and_update() {
                return id;
            }
            // The sender lives in `self`.
            drop(by.changed().await);
        }
    }

    /// Names of the members that do not know this node as one, by what they said last.
    pub(crate) fn refusing(&self) -> Vec<String> {
        lock(&self.refusing).values().cloned().collect()
    }

    /// A leader speaks to this node: it is a member.
    pub(crate) fn forget_refusals(&self) {
        let mut refusing = lock(&self.refusing);
        if !refusing.is_empty() {
            refusing.clear();
        }
    }

    /// The process that speaks for the member `id`; `None` when it has said nothing.
    pub(crate) fn process(&self, id: u64) -> Option<ProcessV1> {
        lock(&self.known).get(&id).and_then(|process| *process.borrow())
    }

    /// Whether the member `id` has connections to this node. The kernel ends those of a process that died.
    pub(crate) fn is_connected(&self, id: u64) -> bool {
        lock(&self.known).get(&id).is_some_and(|process| process.receiver_count() > 0)
    }

    /// The newest level that the member `id` knows, as its process said; `None` when it has said nothing.
    pub(crate) fn level_max(&self, id: u64) -> Option<u16> {
        self.process(id).map(|process| process.command_level)
    }

    /// Whether the member `id` may not know `level`.
    pub(crate) fn is_behind(&self, level: u16, id: u64) -> bool {
        self.level_max(id).unwrap_or(LEVEL_OLDEST) < level
    }

    fn with<T>(&self, id: u64, f: impl FnOnce(&watch::Sender<Option<ProcessV1>>) -> T) -> T {
        let mut known = lock(&self.known);
        f(known.entry(id).or_insert_with(|| watch::Sender::new(None)))
    }

    /// For how long the member `id` has not answered at its address; `None` when it is not silent.
    fn note_silence(&self, id: u64, is_silent: bool) -> Option<Duration> {
        let mut silent = lock(&self.silent);
        if !is_silent {
            silent.remove(&id);
            return None;
        }
        Some(silent.entry(id).or_insert_with(Instant::now).elapsed())
    }

    /// `process` speaks for the member `id` from here on. Connections from another one end.
    fn learn(&self, id: u64, process: ProcessV1) {
        self.with(id, |known| known.send_if_modified(|known| known.replace(process) != Some(process)));
    }

    /// Whether `process`, which calls as `member`, is the one that speaks for it.
    ///
    /// # Errors
    /// When that cannot be told yet: the caller tries again.
    pub(crate) async fn admit(
        &self,
        id: u64,
        member: &Member,
        introduction: &IntroductionV1,
        probe: &HelloV1,
    ) -> io::Result<Result<Line, Refusal>> {
        let process = introduction.process;
        if lock(&self.shortened).get(&id) == Some(&process) {
            return Ok(Err(Refusal::Blank { name: member.name.clone() }));
        }
        if self.with(id, |known| *known.borrow() != Some(process)) {
            let probed =
                tokio::time::timeout(PROBE_TIMEOUT, connect(&member.peer, probe, self.security())).await;
            let is_silent =
                probed.as_ref().map_or(true, |there| matches!(there, Err(error) if error.is_timeout()));
            let silent_for = self.note_silence(id, is_silent);
            match probed {
                Ok(Ok(there)) if there.process.as_ref().is_some_and(|there| there.process == process) => {}
                Ok(Ok(_)) => return Ok(Err(Refusal::Copy { address: member.peer.clone() })),
                Ok(Err(_)) | Err(_) if self.with(id, |known| known.receiver_count() > 0) => {
                    return Err(io::Error::other("another process of this member may still be there"));
                }
                // Who is there refuses or answers; who is gone for good is silent for longer than a pause takes.
                Ok(Err(_)) | Err(_) if silent_for.is_some_and(|time| time < SILENCE_MAX) => {
                    return Err(io::Error::other("another process of this member may only stand still"));
                }
                Ok(Err(_)) | Err(_) if has_moved(introduction, member) => {
                    tracing::info!(%member, to = introduction.peer, "a member has moved");
                }
                Ok(Err(_)) | Err(_) => {
                    if self.refused.is_due(format!("{member} does not answer")) {
                        tracing::warn!(%member, "a member calls, but cannot be reached at its address: check its peer_advertise");
                    }
                }
            }
            self.learn(id, process);
        }
        self.note_places(id, introduction);
        let line = self.with(id, |known| {
            (known.receiver_count() < CONNECTIONS_MAX).then(|| Line { known: known.subscribe(), process })
        });
        line.map(Ok)
            .ok_or_else(|| io::Error::other(format!("{member} has {CONNECTIONS_MAX} connections open")))
    }
}

/// Whether the caller says that it is elsewhere than `member` is by the membership.
fn has_moved(caller: &IntroductionV1, member: &Member) -> bool {
    !caller.peer.is_empty() && caller.peer != member.peer
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing in this file panics while it holds one.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The hello that asks who lives at a member's address. It goes no further than that.
pub(crate) fn probe(cluster_id: u128, own_id: u64, own_name: &str, id: u64) -> HelloV1 {
    HelloV1::new(Lane::Vital, cluster_id, own_id, own_name, id)
}

/// Whether member `from` can ask a node that holds `held` to vote for `vote`.
///
/// # Errors
/// `InvalidData` for the vote of another node, or of a term that no election can have reached.
pub(crate) fn check_candidate(from: u64, vote: VoteV1, held: VoteV1) -> io::Result<()> {
    if vote.committed {
        return Err(invalid(format!("node {from} asks for a vote that it has")));
    }
    check_own(from, vote, held)
}

/// Whether member `from` can speak as the leader that `vote` makes to a node that holds `held`.
///
/// # Errors
/// As [`check_candidate`].
pub(crate) fn check_leader(from: u64, vote: VoteV1, held: VoteV1) -> io::Result<()> {
    if !vote.committed {
        return Err(invalid(format!("node {from} leads without a majority")));
    }
    check_own(from, vote, held)
}

fn check_own(from: u64, vote: VoteV1, held: VoteV1) -> io::Result<()> {
    if vote.node_id != from {
        return Err(invalid(format!("node {from} speaks for node {}", vote.node_id)));
    }
    check_term(vote, held.term)
}

/// Whether a node that is in `term` can meet `vote`.
///
/// # Errors
/// `InvalidData` for a term that no election can have reached.
pub(crate) fn check_term(vote: VoteV1, term: u64) -> io::Result<()> {
    if vote.term > term.saturating_add(TERMS_AHEAD_MAX) {
        return Err(invalid(format!("term {}, far ahead of {term}", vote.term)));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
