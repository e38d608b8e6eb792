//! The course of a replication session: when it connects, and when it gives up on a follower.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use hearthdb_state::types::raft::TypeConfig;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::Instant;

use crate::consensus::network::pipeline::ReplicationSession;
use crate::consensus::network::{Peer, RpcError, network_error};
use crate::transport::handshake::message::Channel;

/// Time after which a replication session is restarted if a request has no response. Long enough
/// for a slow fsync on the follower, and short enough to detect a connection whose host has died.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum extension of [`PROGRESS_TIMEOUT`] for a follower whose previous response was slow.
const PROGRESS_EXTENSION_MAX: Duration = Duration::from_secs(12);

/// Minimum duration of a replication session without entries. While openraft sends a snapshot, it
/// starts such a session on every commit, and nothing on the follower waits for them.
pub(super) const EMPTY_SESSION_DURATION_MIN: Duration = Duration::from_millis(10);

/// The state of a replication session.
pub(super) enum ReplicationState<S> {
    /// No connection has been opened because no entries have been sent. Requests that only carry
    /// the commit index use the control link. While sending a snapshot, openraft starts a session
    /// for each such request.
    Unconnected {
        input: S,
        since: Instant,
        has_sent: bool,
    },
    Connected(ReplicationSession),
}

/// One response of a replication session, and the session's next state.
type ReplicationStep<S> = (Result<AppendResult<TypeConfig>, RpcError>, Option<ReplicationState<S>>);

impl<S> ReplicationState<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    pub(super) fn new(input: S) -> Self {
        Self::Unconnected { input, since: Instant::now(), has_sent: false }
    }

    /// Returns the next response, or `None` once the input has ended and every request has a
    /// response.
    pub(super) async fn next_step(self, peer: &Peer) -> Option<ReplicationStep<S>> {
        let mut session = match self {
            Self::Connected(session) => session,
            Self::Unconnected { mut input, since, has_sent } => {
                let Some(request) = input.next().await else {
                    tokio::time::sleep_until(since + EMPTY_SESSION_DURATION_MIN).await;
                    return None;
                };
                if request.entries.is_empty() {
                    // The log withholds a damaged entry, so this session would never end.
                    let index = request.prev_log_id.map_or(0, |id| id.index);
                    if has_sent && let Some(error) = peer.lag_error(index) {
                        return Some((Err(error), None));
                    }
                    // Do not use openraft's timeout, which is shorter than the heartbeat interval.
                    // On a link with a longer round trip, no session would ever start.
                    let response = peer.append_empty(&request, peer.progress_timeout()).await;
                    let next = matches!(response, Ok(Ok(_))).then_some(Self::Unconnected {
                        input,
                        since,
                        has_sent: true,
                    });
                    return Some((response, next));
                }
                let input = stream::iter([request]).chain(input);
                match peer.connect(Channel::Append).await {
                    Ok(connection) => {
                        let confirmed = peer.peers.match_positions.get(peer.target);
                        ReplicationSession::start(
                            Arc::clone(&peer.peers),
                            connection,
                            input,
                            confirmed,
                        )
                    }
                    Err(error) => return Some((Err(error), None)),
                }
            }
        };
        match session.next_response(peer).await {
            Ok(None) => None,
            Ok(Some(response)) => {
                peer.reachability.record_success(Channel::Append);
                if let Ok(Some(matched)) = &response
                    && let Some(error) = peer.lag_error(matched.index)
                {
                    return Some((Err(error), None));
                }
                Some((Ok(response), Some(Self::Connected(session))))
            }
            Err(error) => {
                peer.reachability.record_failure(Channel::Append, &error);
                Some((Err(error), None))
            }
        }
    }
}

impl Peer {
    pub(super) fn progress_timeout(&self) -> Duration {
        PROGRESS_TIMEOUT + PROGRESS_EXTENSION_MAX.min(2 * *self.last_append_wait.lock())
    }

    /// Returns the error that ends a session which has reached `index`, if it delays a purge.
    fn lag_error(&self, index: u64) -> Option<RpcError> {
        if index >= self.peers.purge_index.load(Ordering::Relaxed) {
            return None;
        }
        let reason = "the peer lags by more than the retained log and needs a snapshot";
        tracing::warn!(peer = %self.reachability.member, "{reason}");
        Some(network_error(reason))
    }
}
