//! Sends a snapshot to a follower that lags far behind. See also the [receiving
//! side](crate::store::rpc_server::snapshot_receiver).

use std::io;

use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;

use crate::codec;
use crate::state::contents::View;
use crate::storage::snapshot::transfer;
use crate::threads::background;
use crate::transport::frame;
use crate::transport::frame::{KEEPALIVE, READ_TIMEOUT};
use crate::transport::handshake::client::Connection;
use crate::transport::handshake::registry::check_term;
use crate::transport::metrics::PeerMetrics;
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::socket::options::SNAPSHOT_SEND_TIMEOUT;
use crate::transport::socket::stream::PeerWriter;
use crate::types::membership_codec::StoredMembershipV2;
use crate::types::raft::{TypeConfig, Vote};

/// Maximum number of snapshot bytes per frame.
const SNAPSHOT_CHUNK_BYTES: usize = 128 * 1024;

/// Streams `view` to the peer and waits until the peer has installed it.
pub(crate) async fn send_snapshot(
    connection: &mut Connection,
    vote: Vote,
    view: View,
    metrics: &PeerMetrics,
) -> io::Result<SnapshotResponse<TypeConfig>> {
    // The gauges include this snapshot until the peer has installed it.
    let (mut sent, _total) = metrics.track_snapshot_send(transfer::estimated_bytes(&view));
    let meta = view.snapshot_meta();
    let (vote_v1, last_log_id) = (vote.into(), meta.last_log_id.map(Into::into));
    let membership = StoredMembershipV2::from(&meta.last_membership);
    let begin = RequestV1::SnapshotBegin {
        vote: vote_v1,
        last_log_id,
        membership,
    };
    let Connection { reader, writer, .. } = connection;
    // Installation has no time limit, because it depends on the peer's disk. The peer sends
    // keepalives in the meantime.
    reader.set_read_timeout(READ_TIMEOUT);
    let sending = async {
        send(writer, &begin).await?;
        // At most two chunks are buffered while one is being sent. This bounds memory and applies
        // backpressure to the encoder.
        let (chunks, mut encoded) = mpsc::channel(2);
        let encoder = background::run("snapshot", move || {
            let mut out = io::BufWriter::with_capacity(SNAPSHOT_CHUNK_BYTES, ChunkSender(chunks));
            transfer::write(&view, &mut out)
        });
        let mut keepalive = frame::keepalive_interval();
        loop {
            let bytes: Option<Vec<u8>> = tokio::select! {
                biased;
                bytes = encoded.recv() => bytes,
                _ = keepalive.tick() => {
                    send_frame(writer, &KEEPALIVE).await?;
                    continue;
                }
            };
            let Some(bytes) = bytes else { break };
            send(writer, &RequestV1::SnapshotChunk { bytes: &bytes }).await?;
            sent.add(bytes.len());
        }
        encoder.await?;
        send(writer, &RequestV1::SnapshotEnd).await
    };
    let response = tokio::select! {
        // A peer that does not need the rest responds early and closes the connection.
        biased;
        response = reader.next_frame() => response,
        sent = sending => match sent {
            Ok(()) => reader.next_frame().await,
            Err(error) => Err(error),
        },
    };
    let frame = response?.ok_or(io::ErrorKind::ConnectionAborted)?;
    match codec::decode::<ResponseV1>("response", &frame.body)? {
        ResponseV1::Snapshot { vote: response } => {
            check_term(response, vote.leader_id.term)?;
            Ok(SnapshotResponse::new(response.into()))
        }
        ResponseV1::Failed(reason) => Err(io::Error::other(reason)),
        other => Err(io::Error::other(format!(
            "unexpected response to a snapshot: {other:?}"
        ))),
    }
}

async fn send(writer: &mut PeerWriter, request: &RequestV1<'_>) -> io::Result<()> {
    send_frame(writer, &frame::encode("request", 0, request)?).await
}

async fn send_frame(writer: &mut PeerWriter, frame: &[u8]) -> io::Result<()> {
    tokio::time::timeout(SNAPSHOT_SEND_TIMEOUT, writer.write_all(frame))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// A writer that passes data to the sending task one chunk at a time.
struct ChunkSender(mpsc::Sender<Vec<u8>>);

impl io::Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // `BufWriter` passes through writes that are larger than its buffer, so limit the size
        // here.
        let bytes = &bytes[..bytes.len().min(SNAPSHOT_CHUNK_BYTES)];
        #[cfg(test)]
        if turmoil::in_simulation() {
            self.0.try_send(bytes.to_vec()).map_err(io::Error::other)?;
            return Ok(bytes.len());
        }
        self.0
            .blocking_send(bytes.to_vec())
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
