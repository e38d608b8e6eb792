//! Sends appends without waiting for their responses, and validates each response.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use hearthdb_io::codec;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::TypeConfig;
use openraft::RPCTypes;
use openraft::errors::{RPCError, Timeout};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::consensus::network::{Peer, RpcError, network_error};
use crate::transport::frame;
use crate::transport::frame::{FrameReader, KEEPALIVE};
use crate::transport::handshake::client::Connection;
use crate::transport::handshake::registry::check_term;
use crate::transport::peers::Peers;
use crate::transport::peers::match_index::MatchPosition;
use crate::transport::rpc::message::{RequestV1, ResponseV1, StreamAppendV1};
use crate::transport::socket::stream::PeerReader;

/// Maximum number of in-flight append requests per replication session.
const PIPELINE_DEPTH: usize = 32;

/// A pipelined replication session on a dedicated connection. Responses arrive in request order.
pub(super) struct ReplicationSession {
    reader: FrameReader<PeerReader>,
    /// In-flight requests. The channel closes when no more will be sent, and its capacity limits
    /// the pipeline depth.
    in_flight: mpsc::Receiver<SentAppend>,
    writer: AbortHandle,
    /// The peer's match position before this session started.
    confirmed: Option<MatchPosition>,
}

/// The parts of an append request that are needed to validate its response.
pub(super) struct SentAppend {
    pub(super) vote: VoteV1,
    /// ID of the entry that precedes the sent entries.
    pub(super) prev: Option<LogIdV1>,
    /// ID of the last sent entry, or of the preceding entry if none were sent.
    pub(super) last: Option<LogIdV1>,
}

impl SentAppend {
    pub(super) fn new(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let prev = request.prev_log_id.map(Into::into);
        let last = request.entries.last().map(|entry| entry.log_id.into()).or(prev);
        Self { vote: request.vote.into(), prev, last }
    }

    /// Checks that `response` is consistent with the request. openraft trusts responses and commits
    /// whatever peers acknowledge.
    pub(super) fn check(&self, response: &StreamAppendV1) -> io::Result<()> {
        let is_consistent = match response {
            StreamAppendV1::Matched(id) => *id == self.last,
            StreamAppendV1::Conflict(id) => Some(*id) == self.prev,
            StreamAppendV1::HigherVote(vote) => return check_term(*vote, self.vote.term),
        };
        if is_consistent {
            Ok(())
        } else {
            Err(io::Error::other(format!("the response does not match the request: {response:?}")))
        }
    }
}

impl Drop for ReplicationSession {
    fn drop(&mut self) {
        self.writer.abort();
    }
}

impl ReplicationSession {
    pub(super) fn start<S>(
        peers: Arc<Peers>,
        connection: Connection,
        mut input: S,
        confirmed: Option<MatchPosition>,
    ) -> Self
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let Connection { reader, mut writer, .. } = connection;
        let (sent, in_flight) = mpsc::channel(PIPELINE_DEPTH);
        let write = tokio::spawn(async move {
            let mut keepalive = frame::keepalive_interval();
            loop {
                let request = tokio::select! {
                    biased;
                    request = input.next() => request,
                    _ = keepalive.tick() => {
                        // A failed write is detected by the reader, as below.
                        drop(writer.write_all(&KEEPALIVE).await);
                        continue;
                    }
                };
                let Some(request) = request else { break };
                peers.record_advertised_commit(&request);
                let frame = match RequestV1::encode_append_frame(0, &request) {
                    Ok(frame) => frame,
                    Err(error) => {
                        tracing::error!(%error, "cannot encode log entries for a peer");
                        return;
                    }
                };
                // The reader detects a failed write, because the response never arrives.
                if sent.send(SentAppend::new(&request)).await.is_err()
                    || writer.write_all(&frame).await.is_err()
                {
                    return;
                }
            }
            // Keep the write half open until all responses have arrived. Dropping the session
            // aborts this task.
            drop(sent);
            std::future::pending::<()>().await;
        });
        Self { reader, in_flight, writer: write.abort_handle(), confirmed }
    }

    /// Returns the response to the oldest in-flight request, or `None` if there is none and no more
    /// will be sent.
    pub(super) async fn next_response(
        &mut self,
        peer: &Peer,
    ) -> Result<Option<AppendResult<TypeConfig>>, RpcError> {
        let Some(sent) = self.in_flight.recv().await else {
            return Ok(None);
        };
        let (timeout, started) = (peer.progress_timeout(), Instant::now());
        let frame = tokio::time::timeout(timeout, self.reader.next_frame()).await;
        *peer.last_append_wait.lock() = started.elapsed();
        let frame = frame
            .map_err(|_| {
                RPCError::Timeout(Timeout {
                    action: RPCTypes::AppendEntries,
                    id: peer.peers.node_id,
                    target: peer.target,
                    timeout,
                })
            })?
            .map_err(network_error)?
            .ok_or_else(|| network_error("the peer closed the replication session"))?;
        match codec::decode::<ResponseV1>("response", &frame.body).map_err(network_error)? {
            ResponseV1::StreamAppend(result) => {
                sent.check(&result).map_err(network_error)?;
                let term = sent.vote.term;
                match result {
                    StreamAppendV1::Matched(last) => {
                        peer.record_match(term, last.map(|id| id.index))
                    }
                    StreamAppendV1::Conflict(id) => {
                        peer.check_conflict(term, id.index, self.confirmed)?
                    }
                    StreamAppendV1::HigherVote(_) => {}
                }
                Ok(Some(result.into()))
            }
            ResponseV1::Failed(reason) => Err(network_error(reason)),
            other => {
                Err(network_error(format!("unexpected response to an append request: {other:?}")))
            }
        }
    }
}
