//! A leader whose process has died is replaced at once.
//!
//! Raft waits until a leader was silent for longer than a pause may take. But a process that dies is not silent: the kernel
//! ends its connections, and nobody listens at its port any more. So each voter keeps a connection to the leader. When the
//! leader ends it and takes no other one, or another process answers there, the voter asks the rest whether they see the
//! same. When a majority does, the one with the newest log stands for election, and tells the others that they need not be loyal
//! to the leader. A voter that has just started may never have reached the leader, and one may have waited for the others in
//! vain: the leader is dead as well when nobody answers at its port, it has no connection here, and says nothing.
//!
//! **What is no death.** A paused process, a slow disk, a network that drops packets: connections stay open, and Raft's own
//! timeouts decide. Connections that something in between resets: a new one comes about, or the other voters still have
//! theirs. A host that dies ends nothing; that is silence, too.
//!
//! **Safety** is that of Raft: this only decides when somebody stands.

use std::cmp::Reverse;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::consensus::elections::Elections;
use crate::consensus::member::Member;
use crate::peer::connect::{ConnectError, Connection};
use crate::peer::frame::{self, ALIVE};
use crate::peer::hello::{Lane, ProcessV1};
use crate::state::machine::Raft;
use crate::store::leader::Routes;

/// What voters ask each other.
pub(crate) const TOPIC: &str = "raft/leader-died";

/// How long one look may take whether the leader is there.
const LOOK_TIMEOUT: Duration = Duration::from_millis(100);
/// Looks that have to fail, unless the port refuses: that is what the kernel does for a process that is gone.
const LOOKS: usize = 3;
/// How long another voter may take to notice the same, and to answer.
const AGREE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the rest is waited for when a majority has answered: one of them may have the newest log.
const REST_TIMEOUT: Duration = Duration::from_millis(20);
/// Pause before it is tried again, to connect and to be elected.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const STAND_PAUSE: Duration = Duration::from_millis(60);
/// A connection that lasts shorter is not followed by the next one at once.
const SHORT: Duration = Duration::from_millis(100);
/// After this Raft's own timeouts have decided.
const OVER: Duration = Duration::from_secs(2);

/// A leader in its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Leader {
    id: u64,
    term: u64,
}

/// A leader that died, and its process.
#[derive(Debug, Clone, Copy)]
struct Dead {
    leader: Leader,
    process: Option<ProcessV1>,
}

/// How good a leader a voter would be: the newest log wins, and of equal ones the lowest id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Claim {
    /// Whether it would stand at all.
    stands: bool,
    /// Term and index of its last log entry.
    last: Option<(u64, u64)>,
    id: Reverse<u64>,
}

/// Watches the leader, and answers the others about it.
pub(crate) struct Deaths {
    raft: Raft,
    routes: Arc<Routes>,
    elections: Arc<Elections>,
    /// The leader that this node saw die.
    seen: watch::Sender<Option<Dead>>,
}

impl Deaths {
    pub(super) fn new(raft: Raft, routes: Arc<Routes>, elections: Arc<Elections>) -> Arc<Self> {
        Arc::new(Self { raft, routes, elections, seen: watch::Sender::new(None) })
    }

    /// Watches whoever leads, as long as the store is open.
    pub(super) async fn watch(self: Arc<Self>) {
        let mut leadership = self.routes.leadership.clone();
        loop {
            let now = leadership.borrow_and_update().clone();
            let ended = match now.leader {
                Some((id, member)) if !now.here => {
                    tokio::select! {
                        changed = leadership.changed() => changed,
                        process = self.until_dead(id, &member) => {
                            let dead = Dead { leader: Leader { id, term: now.term }, process };
                            self.seen.send_replace(Some(dead));
                            let replacing = self.replace_until_over(dead, &member);
                            let changed = tokio::select! {
                                changed = timeout(OVER, leadership.changed()) => changed.unwrap_or(Ok(())),
                                // It is there, after all.
                                () = replacing => Ok(()),
                            };
                            self.seen.send_replace(None);
                            changed
                        }
                    }
                }
                _ => leadership.changed().await,
            };
            if ended.is_err() {
                return;
            }
        }
    }

    /// Resolves when the process of the leader has ended, with what it was.
    async fn until_dead(&self, id: u64, member: &Member) -> Option<ProcessV1> {
        // It has called here.
        let (mut held, mut known) = (None, self.routes.peers.processes.process(id));
        loop {
            let connection = match held.take() {
                Some(connection) => connection,
                None => match self.connect(id, member).await {
                    Ok(connection) => connection,
                    Err(error) => {
                        // It may also be elsewhere by now: then it goes on to speak, or holds its connections while it is paused.
                        let is_silent = self.is_silent().await;
                        if !is_silent
                            || !is_nobody_there(&error)
                            || self.routes.peers.processes.is_connected(id)
                        {
                            continue;
                        }
                        match self.look(id, member, known).await {
                            Some(connection) => connection,
                            None => return known,
                        }
                    }
                },
            };
            let process = process_of(&connection);
            if is_other(known, process) {
                return known;
            }
            (known, held) = (process, None);
            let since = Instant::now();
            if was_ended(connection).await {
                held = match self.look(id, member, known).await {
                    Some(connection) => Some(connection),
                    None => return known,
                };
            }
            if since.elapsed() < SHORT || held.is_none() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Whether the leader says nothing for longer than it ever does. Takes as long.
    async fn is_silent(&self) -> bool {
        let heard = || self.raft.with_raft_state(|state| state.vote_last_modified());
        let before = heard().await;
        let heartbeat = Duration::from_millis(self.raft.config().heartbeat_interval);
        sleep(RETRY_PAUSE.max(3 * heartbeat)).await;
        matches!((before, heard().await), (Ok(before), Ok(now)) if before == now)
    }

    async fn connect(&self, id: u64, member: &Member) -> Result<Connection, ConnectError> {
        let hello = self.routes.peers.hello(Lane::Vital, id);
        self.routes.peers.processes.connect(&member.peer, &hello).await
    }

    /// A connection to the leader, if its process is still there.
    async fn look(&self, id: u64, member: &Member, known: Option<ProcessV1>) -> Option<Connection> {
        for _ in 0..LOOKS {
            match timeout(LOOK_TIMEOUT, self.connect(id, member)).await {
                Ok(Ok(connection)) => return Some(connection).filter(|it| !is_other(known, process_of(it))),
                Ok(Err(ConnectError::Io { source, .. })) if is_refused(&source) => return None,
                // Too busy, out of reach, or something in between: once says little.
                _ => {}
            }
        }
        None
    }

    /// Stands for election, or leaves that to a better one, again and again. Ends when the leader is there after all.
    async fn replace_until_over(&self, dead: Dead, member: &Member) {
        loop {
            self.replace(dead.leader, member).await;
            sleep(STAND_PAUSE).await;
            if self.look(dead.leader.id, member, dead.process).await.is_some() {
                return;
            }
        }
    }

    /// Has the best of those who saw the leader die stand for election, if they are a majority.
    async fn replace(&self, leader: Leader, member: &Member) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let Some(own) = self.claim().await.filter(|_| voters.contains(&metrics.id)) else { return };
        let Ok(question) = serde_json::to_vec(&leader) else { return };
        let others = membership
            .nodes()
            .filter(|(id, _)| voters.contains(id) && **id != metrics.id && **id != leader.id);
        let mut asked: FuturesUnordered<_> =
            others.map(|(id, other)| self.routes.ask(*id, other, TOPIC, &question, AGREE_TIMEOUT)).collect();
        let (mut claims, mut until) = (vec![own], Instant::now() + AGREE_TIMEOUT);
        while let Ok(Some(answer)) = timeout_at(until, asked.next()).await {
            claims.extend(answer.ok().and_then(|answer| serde_json::from_slice::<Claim>(&answer).ok()));
            if claims.len() > voters.len() / 2 {
                until = until.min(Instant::now() + REST_TIMEOUT);
            }
        }
        let is_agreed = claims.len() > voters.len() / 2;
        if is_agreed && claims.iter().max() == Some(&own) && own.stands {
            self.stand(leader, member).await;
        }
    }

    /// Answers another voter: the claim of this node, if it saw the same.
    ///
    /// # Errors
    /// When it did not, as a phrase.
    pub(crate) async fn answer(&self, question: &[u8]) -> Result<Bytes, String> {
        let leader: Leader = serde_json::from_slice(question).map_err(|error| error.to_string())?;
        let mut seen = self.seen.subscribe();
        let is_same = |seen: &Option<Dead>| seen.is_some_and(|dead| dead.leader == leader);
        let same = timeout(AGREE_TIMEOUT / 2, seen.wait_for(is_same));
        if !same.await.is_ok_and(|seen| seen.is_ok()) {
            return Err("the leader is there, as far as this node sees".to_owned());
        }
        let claim = self.claim().await.ok_or("it is stopping")?;
        serde_json::to_vec(&claim).map(Bytes::from).map_err(|error| error.to_string())
    }

    async fn claim(&self) -> Option<Claim> {
        let last = self.raft.with_raft_state(|state| state.log_ids.last().copied()).await.ok()?;
        let last = last.map(|id| (id.committed_leader_id().term, id.index));
        Some(Claim { stands: self.elections.stands(), last, id: Reverse(*self.raft.node_id()) })
    }

    /// Stands for election as if the leader had asked for it: the others may vote for this node at once. Not when anybody,
    /// this node included, has stood since.
    async fn stand(&self, leader: Leader, member: &Member) {
        let Ok(vote) = self.raft.with_raft_state(|state| *state.vote_ref()).await else { return };
        if vote.leader_id.term != leader.term || vote.leader_id.voted_for != leader.id {
            return;
        }
        tracing::info!(leader = %member, "the leader's process has died: standing for election at once");
        // Without a log id: openraft 0.10.0-alpha.37 would wait until that is on disk, and knows of nothing on disk between a
        // start and the first word of a leader. The voters compare the logs, as in any election.
        let stand = TransferLeaderRequest::new(vote, *self.raft.node_id(), None);
        match self.raft.handle_transfer_leader(stand).await {
            Ok(Ok(())) => {}
            refused => tracing::debug!(?refused, "no election behind a dead leader"),
        }
    }
}

fn process_of(connection: &Connection) -> Option<ProcessV1> {
    connection.process.as_ref().map(|there| there.process)
}

/// Whether another process answers than before.
fn is_other(known: Option<ProcessV1>, there: Option<ProcessV1>) -> bool {
    known.is_some() && there.is_some() && known != there
}

/// Holds the connection until it ends; answers whether the other side ended it.
async fn was_ended(connection: Connection) -> bool {
    let Connection { mut reader, mut writer, .. } = connection;
    let mut alive = frame::alive_interval();
    loop {
        tokio::select! {
            // Nothing was asked: what comes says only that it is alive.
            frame = reader.next() => match frame {
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(error) => return is_end(&error),
            },
            _ = alive.tick() => {
                if let Err(error) = writer.write_all(&ALIVE).await {
                    return is_end(&error);
                }
            }
        }
    }
}

fn is_refused(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Whether no process took the connection; something in between may have.
fn is_nobody_there(error: &ConnectError) -> bool {
    matches!(error, ConnectError::Io { source, .. } if is_refused(source) || is_end(source))
}

fn is_end(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_log_wins_and_of_equals_the_lowest_id() {
        let claim = |stands, last, id| Claim { stands, last, id: Reverse(id) };
        let claims = [
            claim(true, Some((2, 9)), 3),
            claim(true, Some((3, 5)), 2),
            claim(true, Some((3, 5)), 1),
            claim(true, None, 4),
            claim(false, Some((9, 9)), 5),
        ];
        assert_eq!(claims.iter().max(), Some(&claims[2]));
        let sent = serde_json::to_vec(&claims[2]).unwrap();
        assert_eq!(serde_json::from_slice::<Claim>(&sent).unwrap(), claims[2]);
    }

    #[test]
    fn silence_is_no_end() {
        assert!(is_end(&io::ErrorKind::ConnectionReset.into()));
        assert!(!is_end(&io::ErrorKind::TimedOut.into()));
    }
}
