//! Detects that the leader's process has exited, by keeping a connection to it. See
//! [`failure_detector`](crate::store::failover::failure_detector).

use std::io;
use std::time::Duration;

use hearthdb_state::types::member::Member;
use tokio::time::{Instant, sleep, timeout_at};

use crate::consensus::state_machine::Raft;
use crate::store::failover::leader_delays::tolerated_silence;
use crate::transport::frame;
use crate::transport::frame::{KEEPALIVE, is_closed_by_peer};
use crate::transport::handshake::client::{ConnectError, Connection};
use crate::transport::handshake::message::{Channel, ProcessV1};
use crate::transport::peers::Peers;

/// Number of failed probes after which the leader is considered dead. A single refused connection
/// suffices, because that is how the kernel responds once the process is gone.
const PROBE_ATTEMPTS: usize = 3;
/// Delay before reconnecting to the leader.
pub(super) const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// If a connection lasts less than this, the next one is delayed.
const SHORT_CONNECTION_THRESHOLD: Duration = Duration::from_millis(100);

/// The process of one leader, as seen from a follower.
pub(super) struct LeaderProcess<'a> {
    raft: &'a Raft,
    peers: &'a Peers,
    id: u64,
    member: &'a Member,
    /// The identity of the process, once a handshake has shown it.
    identity: Option<ProcessV1>,
}

impl<'a> LeaderProcess<'a> {
    pub(super) fn new(raft: &'a Raft, peers: &'a Peers, id: u64, member: &'a Member) -> Self {
        // The process may already be known from its connections to this node.
        Self { raft, peers, id, member, identity: peers.registry.process(id) }
    }

    /// Waits until the process has exited.
    pub(super) async fn wait_for_exit(&mut self) {
        let mut next = self.connect_while_alive().await;
        while let Some(connection) = next.filter(|it| !self.is_other_process(it)) {
            self.identity = process_of(&connection);
            let connected_at = Instant::now();
            if wait_for_close(connection).await {
                next = self.probe().await;
                if next.is_some() && connected_at.elapsed() < SHORT_CONNECTION_THRESHOLD {
                    sleep(RECONNECT_DELAY).await;
                }
            } else {
                sleep(RECONNECT_DELAY).await;
                next = self.connect_while_alive().await;
            }
        }
    }

    /// Connects to the leader's address, with retries. Returns `None` if the process has exited.
    async fn connect_while_alive(&self) -> Option<Connection> {
        loop {
            let error = match self.connect().await {
                Ok(connection) => return Some(connection),
                Err(error) => error,
            };
            // The leader may have moved to another address. In that case it keeps sending
            // heartbeats, or keeps its connections open while paused.
            if self.is_leader_silent().await
                && is_not_listening(&error)
                && !self.peers.registry.is_connected(self.id)
            {
                return self.probe().await;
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

    async fn connect(&self) -> Result<Connection, ConnectError> {
        let handshake = self.peers.handshake(Channel::Control, self.id);
        self.peers.registry.connect(&self.member.peer, &handshake).await
    }

    /// Returns a new connection to the leader if its process is still alive.
    ///
    /// The address of a dead container does not refuse connections, so silence counts as death too.
    /// A slow leader looks the same, and gets the time that the election timeouts allow.
    pub(super) async fn probe(&self) -> Option<Connection> {
        let deadline = Instant::now() + tolerated_silence(self.raft.config());
        let mut failures = 0;
        while failures < PROBE_ATTEMPTS {
            match timeout_at(deadline, self.connect()).await.ok()? {
                Ok(connection) if self.is_other_process(&connection) => return None,
                Ok(connection) => return Some(connection),
                Err(ConnectError::Io { source, .. }) if is_refused(&source) => return None,
                // The handshake's own timeout may be shorter than the deadline.
                Err(error) if error.is_timeout() => {}
                // A middlebox may have interfered, so one failure is inconclusive.
                Err(_) => failures += 1,
            }
        }
        None
    }

    /// Returns whether a different process is responding than before.
    fn is_other_process(&self, connection: &Connection) -> bool {
        self.identity.zip(process_of(connection)).is_some_and(|(known, current)| known != current)
    }
}

fn process_of(connection: &Connection) -> Option<ProcessV1> {
    connection.node_info.as_ref().map(|peer| peer.process)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_not_a_closed_connection() {
        assert!(is_closed_by_peer(&io::ErrorKind::ConnectionReset.into()));
        assert!(!is_closed_by_peer(&io::ErrorKind::TimedOut.into()));
    }
}
