//! Fast failover when the leader's process dies or goes silent.
//!
//! Raft waits until the leader has been silent for longer than a plausible pause. A process that
//! dies is easier to detect: the kernel closes its connections and nothing listens on its port.
//! Each voter therefore keeps a connection to the leader. If the leader closes it and accepts no
//! new one, or if a different process responds at its address, the voter asks the other voters
//! whether they see the same. If a majority does, the voter with the newest log campaigns and tells
//! the others to ignore leader stickiness.
//!
//! A voter that has just started may never have reached the leader, and an earlier attempt to reach
//! agreement may have timed out. The leader is therefore also considered dead if nothing responds
//! on its port, it has no connection to this node, and it sends no heartbeats.
//!
//! **Silence.** A paused process, a failed host and a partition close no connections. Each follower
//! therefore pings the leader once per heartbeat interval. If neither the response nor a Raft
//! message arrives for much longer than recent responses took ([`LeaderDelays`]), it seeks the same
//! agreement. Raft's own timeouts keep running, and are the upper bound.
//!
//! **Cases that are not detected.** The leader responds to pings without involving its Raft core or
//! its disk, so slow fsyncs and slow commands are not silence. If a middlebox resets a connection,
//! either a new one succeeds or the other voters still have theirs.
//!
//! **Safety** is provided by Raft. This module only decides when a node campaigns.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hearth_state::types::member::Member;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::consensus::election_gate::ElectionGate;
use crate::consensus::state_machine::Raft;
use crate::store::background::leader_delays::{LeaderDelays, tolerated_silence};
use crate::store::leader_router::LeaderRouter;
use crate::transport::frame;
use crate::transport::frame::KEEPALIVE;
use crate::transport::handshake::client::{ConnectError, Connection};
use crate::transport::handshake::message::{Channel, ProcessV1};
use crate::transport::rpc::message::RequestV1;

/// The topic of the requests that voters send each other about a dead leader.
pub(crate) const LEADER_FAILURE_TOPIC: &str = "raft/leader-died";

/// Number of failed probes after which the leader is considered dead. A single refused connection
/// suffices, because that is how the kernel responds once the process is gone.
const PROBE_ATTEMPTS: usize = 3;
/// Timeout for another voter to detect the failure too and respond.
const AGREEMENT_TIMEOUT: Duration = Duration::from_millis(250);
/// Time to wait for the remaining voters once a majority has responded, because one of them may
/// have the newest log.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(20);
/// Delay before reconnecting to the leader.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Delay between attempts to elect a new leader.
const CAMPAIGN_RETRY_DELAY: Duration = Duration::from_millis(60);
/// If a connection lasts less than this, the next one is delayed.
const SHORT_CONNECTION_THRESHOLD: Duration = Duration::from_millis(100);
/// Time after which fast failover gives up, because Raft's own timeouts have fired by then.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks while a ping is unanswered.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// A leader and its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Leader {
    id: u64,
    term: u64,
}

/// A dead leader and the identity of its process.
#[derive(Debug, Clone, Copy)]
struct DeadLeader {
    leader: Leader,
    process: Option<ProcessV1>,
}

/// A voter's rank as a candidate. The newest log wins, and the lowest ID breaks ties.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct CandidateRank {
    /// Whether the voter is willing to campaign.
    #[serde(rename = "stands")]
    may_campaign: bool,
    /// Term and index of the voter's last log entry.
    last: Option<(u64, u64)>,
    id: Reverse<u64>,
}

/// Monitors the leader and responds to other voters' requests about it.
pub(crate) struct FailureDetector {
    raft: Raft,
    router: Arc<LeaderRouter>,
    elections: Arc<ElectionGate>,
    /// The leader whose failure this node has detected.
    detected: watch::Sender<Option<DeadLeader>>,
}

impl FailureDetector {
    pub(crate) fn new(
        raft: Raft,
        router: Arc<LeaderRouter>,
        elections: Arc<ElectionGate>,
    ) -> Arc<Self> {
        Arc::new(Self { raft, router, elections, detected: watch::Sender::new(None) })
    }

    /// Monitors the current leader for as long as the store is open.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut leadership = self.router.leadership.clone();
        loop {
            let current = leadership.borrow_and_update().clone();
            let result = match current.leader {
                Some((id, member)) if !current.is_leader => {
                    let leader = Leader { id, term: current.term };
                    let changed = tokio::select! {
                        changed = leadership.changed() => changed,
                        never = self.ping_leader(leader, &member) => match never {},
                        process = self.wait_until_dead(id, &member) => {
                            let dead = DeadLeader { leader, process };
                            self.detected.send_replace(Some(dead));
                            let failover = self.run_failover(dead, &member);
                            let changed = tokio::select! {
                                changed = timeout(FAILOVER_TIMEOUT, leadership.changed()) => {
                                    changed.unwrap_or(Ok(()))
                                },
                                // The leader turned out to be alive.
                                () = failover => Ok(()),
                            };
                            self.detected.send_replace(None);
                            changed
                        }
                    };
                    let was_silent = self.detected.send_replace(None).is_some();
                    if leadership.borrow().leader.as_ref().is_none_or(|(next, _)| *next != id) {
                        self.abort_requests_if_silent(id, &member, was_silent);
                    }
                    changed
                }
                _ => leadership.changed().await,
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// Measures the leader's response times, and tries to replace it while a response is overdue.
    async fn ping_leader(&self, leader: Leader, member: &Member) -> Infallible {
        let config = self.raft.config();
        // Raft's own timeouts have fired by then.
        let ping_timeout = 3 * Duration::from_millis(config.election_timeout_max);
        let mut delays = LeaderDelays::new(config);
        loop {
            sleep(Duration::from_millis(config.heartbeat_interval)).await;
            let link = self.router.peers.link(Channel::Control, leader.id, &member.peer);
            let (ping, sent_at) = (RequestV1::CurrentVote, Instant::now());
            let is_answered = tokio::select! {
                biased;
                response = link.call(&ping, ping_timeout) => response.is_ok(),
                never = self.fail_over_while_silent(leader, member, &delays) => match never {},
            };
            self.detected.send_replace(None);
            if is_answered {
                delays.record(sent_at.elapsed());
            } else {
                // The next ping may have to connect first, which the known delays do not cover.
                delays = LeaderDelays::new(config);
                sleep(RECONNECT_DELAY).await;
            }
        }
    }

    /// Runs while a ping is unanswered, and attempts a failover once the leader counts as silent.
    async fn fail_over_while_silent(
        &self,
        leader: Leader,
        member: &Member,
        delays: &LeaderDelays,
    ) -> Infallible {
        let (mut waited, mut own_stall) = (Duration::ZERO, Duration::ZERO);
        loop {
            let due = Instant::now() + SILENCE_CHECK_INTERVAL;
            sleep_until(due).await;
            waited += SILENCE_CHECK_INTERVAL;
            own_stall += due.elapsed();
            let is_silent = match delays.timeout(own_stall) {
                Some(limit) if waited >= limit => !self.has_heard_from(leader, limit).await,
                _ => false,
            };
            self.detected.send_replace(is_silent.then_some(DeadLeader { leader, process: None }));
            if is_silent {
                self.attempt_failover(leader, member).await;
            }
        }
    }

    /// Returns whether Raft has received a message from `leader` within `period`. Those messages use
    /// other connections than the pings.
    async fn has_heard_from(&self, leader: Leader, period: Duration) -> bool {
        let heard = self.raft.with_raft_state(move |state| {
            state.vote_ref().leader_id.term == leader.term
                && state.vote_last_modified().is_some_and(|heard| heard.elapsed() < period)
        });
        heard.await.unwrap_or(true)
    }

    /// Fails the requests that wait for a deposed leader, so that they can go to its successor. A
    /// leader that still responds, as after a leadership transfer, is left to report their outcomes.
    fn abort_requests_if_silent(&self, id: u64, member: &Member, was_silent: bool) {
        let [forward, control] = [Channel::Forward, Channel::Control]
            .map(|channel| self.router.peers.link(channel, id, &member.peer));
        let limit = Duration::from_millis(self.raft.config().election_timeout_max);
        tokio::spawn(async move {
            // A ping that fails early is not silence. The last responses of a node that has shut
            // down may still be unread.
            let ping = RequestV1::CurrentVote;
            if was_silent || timeout(limit, control.call(&ping, 2 * limit)).await.is_err() {
                tokio::join!(forward.abort_calls(), control.abort_calls());
            }
        });
    }

    /// Waits until the leader's process has exited, and returns that process's identity if known.
    async fn wait_until_dead(&self, id: u64, member: &Member) -> Option<ProcessV1> {
        // The leader's process may already be known from its connections to this node.
        let (mut next_connection, mut known_process) =
            (None, self.router.peers.registry.process(id));
        loop {
            let connection = match next_connection.take() {
                Some(connection) => connection,
                None => match self.connect(id, member).await {
                    Ok(connection) => connection,
                    Err(error) => {
                        // The leader may have moved to another address. In that case it keeps
                        // sending heartbeats, or keeps its connections open while paused.
                        let is_silent = self.is_leader_silent().await;
                        if !is_silent
                            || !is_not_listening(&error)
                            || self.router.peers.registry.is_connected(id)
                        {
                            continue;
                        }
                        match self.probe(id, member, known_process).await {
                            Some(connection) => connection,
                            None => return known_process,
                        }
                    }
                },
            };
            let process = process_of(&connection);
            if is_different_process(known_process, process) {
                return known_process;
            }
            (known_process, next_connection) = (process, None);
            let connected_at = Instant::now();
            if wait_for_close(connection).await {
                next_connection = match self.probe(id, member, known_process).await {
                    Some(connection) => Some(connection),
                    None => return known_process,
                };
            }
            if connected_at.elapsed() < SHORT_CONNECTION_THRESHOLD || next_connection.is_none() {
                sleep(RECONNECT_DELAY).await;
            }
        }
    }

    /// Waits for several heartbeat intervals and returns whether the leader was silent throughout.
    async fn is_leader_silent(&self) -> bool {
        let last_heard = || self.raft.with_raft_state(|state| state.vote_last_modified());
        let before = last_heard().await;
        let heartbeat = Duration::from_millis(self.raft.config().heartbeat_interval);
        sleep(RECONNECT_DELAY.max(3 * heartbeat)).await;
        matches!((before, last_heard().await), (Ok(before), Ok(now)) if before == now)
    }

    async fn connect(&self, id: u64, member: &Member) -> Result<Connection, ConnectError> {
        let handshake = self.router.peers.handshake(Channel::Control, id);
        self.router.peers.registry.connect(&member.peer, &handshake).await
    }

    /// Returns a new connection to the leader if its process is still alive.
    ///
    /// The address of a dead container does not refuse connections, so silence counts as death too.
    /// A slow leader looks the same, and gets the time that the election timeouts allow.
    async fn probe(
        &self,
        id: u64,
        member: &Member,
        known_process: Option<ProcessV1>,
    ) -> Option<Connection> {
        let deadline = Instant::now() + tolerated_silence(self.raft.config());
        let mut failures = 0;
        while failures < PROBE_ATTEMPTS {
            match timeout_at(deadline, self.connect(id, member)).await.ok()? {
                Ok(connection) => {
                    return Some(connection).filter(|candidate| {
                        !is_different_process(known_process, process_of(candidate))
                    });
                }
                Err(ConnectError::Io { source, .. }) if is_refused(&source) => return None,
                // The handshake's own timeout may be shorter than the deadline.
                Err(error) if error.is_timeout() => {}
                // A middlebox may have interfered, so one failure is inconclusive.
                Err(_) => failures += 1,
            }
        }
        None
    }

    /// Repeatedly campaigns, or defers to a better candidate. Returns if the leader turns out to be
    /// alive.
    async fn run_failover(&self, dead: DeadLeader, member: &Member) {
        let attempts = async {
            loop {
                self.attempt_failover(dead.leader, member).await;
                sleep(CAMPAIGN_RETRY_DELAY).await;
            }
        };
        // A probe of a silent address can outlast the failover, so it must not delay the attempts.
        let probes = async {
            while self.probe(dead.leader.id, member, dead.process).await.is_none() {
                sleep(CAMPAIGN_RETRY_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            () = probes => {}
            () = attempts => {}
        }
    }

    /// Campaigns if a majority of voters has detected the leader's failure and this node is the
    /// best candidate among them.
    async fn attempt_failover(&self, leader: Leader, member: &Member) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let Some(own_rank) = self.local_rank().await.filter(|_| voters.contains(&metrics.id))
        else {
            return;
        };
        let Ok(request) = serde_json::to_vec(&leader) else {
            return;
        };
        let others = membership
            .nodes()
            .filter(|(id, _)| voters.contains(id) && **id != metrics.id && **id != leader.id);
        let mut pending: FuturesUnordered<_> = others
            .map(|(id, other)| {
                self.router.query(*id, other, LEADER_FAILURE_TOPIC, &request, AGREEMENT_TIMEOUT)
            })
            .collect();
        let (mut ranks, mut deadline) = (vec![own_rank], Instant::now() + AGREEMENT_TIMEOUT);
        while let Ok(Some(response)) = timeout_at(deadline, pending.next()).await {
            ranks.extend(
                response
                    .ok()
                    .and_then(|response| serde_json::from_slice::<CandidateRank>(&response).ok()),
            );
            if ranks.len() > voters.len() / 2 {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
        let is_agreed = ranks.len() > voters.len() / 2;
        if is_agreed && ranks.iter().max() == Some(&own_rank) && own_rank.may_campaign {
            self.campaign(leader, member).await;
        }
    }

    /// Handles another voter's request. Returns this node's rank if it has detected the same
    /// failure.
    ///
    /// # Errors
    /// Returns a short description if this node has not detected the failure.
    pub(crate) async fn handle_request(&self, request: &[u8]) -> Result<Bytes, String> {
        let leader: Leader = serde_json::from_slice(request).map_err(|error| error.to_string())?;
        let mut detected = self.detected.subscribe();
        let is_same =
            |detected: &Option<DeadLeader>| detected.is_some_and(|dead| dead.leader == leader);
        let same = timeout(AGREEMENT_TIMEOUT / 2, detected.wait_for(is_same));
        if !same.await.is_ok_and(|detected| detected.is_ok()) {
            return Err("this node has not detected a leader failure".to_owned());
        }
        let rank = self.local_rank().await.ok_or("the node is stopping")?;
        serde_json::to_vec(&rank).map(Bytes::from).map_err(|error| error.to_string())
    }

    async fn local_rank(&self) -> Option<CandidateRank> {
        let last = self.raft.with_raft_state(|state| state.log_ids.last().copied()).await.ok()?;
        let last = last.map(|id| (id.committed_leader_id().term, id.index));
        Some(CandidateRank {
            may_campaign: self.elections.may_campaign(),
            last,
            id: Reverse(*self.raft.node_id()),
        })
    }

    /// Campaigns as if the leader had transferred leadership, so that the other voters may vote for
    /// this node immediately. Does nothing if any node, including this one, has campaigned since
    /// `leader` was elected.
    async fn campaign(&self, leader: Leader, member: &Member) {
        let Ok(vote) = self.raft.with_raft_state(|state| *state.vote_ref()).await else {
            return;
        };
        if vote.leader_id.term != leader.term || vote.leader_id.voted_for != leader.id {
            return;
        }
        tracing::info!(
            leader = %member,
            "the leader has died or gone silent; starting an election immediately"
        );
        // Pass no log ID. openraft 0.10.2 would wait for that entry to be durable, and it
        // considers nothing durable between startup and the first message from a leader. The voters
        // still compare logs, as in any election.
        let request = TransferLeaderRequest::new(vote, *self.raft.node_id(), None);
        match self.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => {}
            result => tracing::debug!(?result, "failed to start an election after the leader died"),
        }
    }
}

fn process_of(connection: &Connection) -> Option<ProcessV1> {
    connection.node_info.as_ref().map(|peer| peer.process)
}

/// Returns whether a different process is responding than before.
fn is_different_process(known: Option<ProcessV1>, current: Option<ProcessV1>) -> bool {
    known.is_some() && current.is_some() && known != current
}

/// Keeps the connection open until it ends, and returns whether the peer closed it.
async fn wait_for_close(connection: Connection) -> bool {
    let Connection { mut reader, mut writer, .. } = connection;
    let mut keepalive = frame::keepalive_interval();
    loop {
        tokio::select! {
            // No request was sent, so any incoming frame is a keepalive.
            frame = reader.next_frame() => match frame {
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(error) => return is_closed_by_peer(&error),
            },
            _ = keepalive.tick() => {
                if let Err(error) = writer.write_all(&KEEPALIVE).await {
                    return is_closed_by_peer(&error);
                }
            }
        }
    }
}

fn is_refused(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Returns whether the error shows that no process accepted the connection, although a middlebox
/// may have.
fn is_not_listening(error: &ConnectError) -> bool {
    matches!(error, ConnectError::Io { source, .. }
        if is_refused(source) || is_closed_by_peer(source))
}

fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_log_wins_and_lowest_id_breaks_ties() {
        let rank = |may_campaign, last, id| CandidateRank { may_campaign, last, id: Reverse(id) };
        let ranks = [
            rank(true, Some((2, 9)), 3),
            rank(true, Some((3, 5)), 2),
            rank(true, Some((3, 5)), 1),
            rank(true, None, 4),
            rank(false, Some((9, 9)), 5),
        ];
        assert_eq!(ranks.iter().max(), Some(&ranks[2]));
        let sent = serde_json::to_vec(&ranks[2]).unwrap();
        assert_eq!(serde_json::from_slice::<CandidateRank>(&sent).unwrap(), ranks[2]);
    }

    #[test]
    fn timeout_is_not_a_closed_connection() {
        assert!(is_closed_by_peer(&io::ErrorKind::ConnectionReset.into()));
        assert!(!is_closed_by_peer(&io::ErrorKind::TimedOut.into()));
    }
}
