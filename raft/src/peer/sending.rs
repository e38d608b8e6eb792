//! Sending a snapshot to a follower that is far behind; the other side is [`receiving`](crate::peer::receiving).

use std::io;

use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;

use crate::codec;
use crate::consensus::memberships::StoredMembershipV2;
use crate::consensus::types::{TypeConfig, Vote};
use crate::peer::connect::Connection;
use crate::peer::frame::{self, ALIVE, SILENCE_MAX};
use crate::peer::members::check_term;
use crate::peer::message::{RequestV1, ResponseV1};
use crate::peer::metrics::PeerMetrics;
use crate::peer::socket::SNAPSHOT_UNREAD_MAX;
use crate::peer::stream::Output;
use crate::snapshot::transfer;
use crate::state::contents::View;
use crate::threads::background;

/// Bytes of a snapshot that travel in one frame.
const SNAPSHOT_CHUNK_BYTES: usize = 128 * 1024;

/// Streams `view` and waits until the other side has installed it.
pub(crate) async fn send_snapshot(
    connection: &mut Connection,
    vote: Vote,
    view: View,
    metrics: &PeerMetrics,
) -> io::Result<SnapshotResponse<TypeConfig>> {
    // Until the other side has installed it.
    let (mut sent, _all) = metrics.sending(transfer::bytes_about(&view));
    let meta = view.meta();
    let (vote_v1, last_log_id) = (vote.into(), meta.last_log_id.map(Into::into));
    let membership = StoredMembershipV2::from(&meta.last_membership);
    let begin = RequestV1::SnapshotBegin { vote: vote_v1, last_log_id, membership };
    let Connection { reader, writer, .. } = connection;
    // Installing takes as long as the other disk needs; meanwhile that node says that it is alive.
    reader.end_silence(SILENCE_MAX);
    let sending = async {
        send(writer, &begin).await?;
        // Two chunks are ready at most while one is on the way: memory stays bounded, and a slow peer
        // slows the encoder down.
        let (chunks, mut encoded) = mpsc::channel(2);
        let encoder = background::run("snapshot", move || {
            let mut out = io::BufWriter::with_capacity(SNAPSHOT_CHUNK_BYTES, ChunkSender(chunks));
            transfer::write(&view, &mut out)
        });
        let mut alive = frame::alive_interval();
        loop {
            let bytes: Option<Vec<u8>> = tokio::select! {
                biased;
                bytes = encoded.recv() => bytes,
                _ = alive.tick() => {
                    send_frame(writer, &ALIVE).await?;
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
    let answer = tokio::select! {
        // Whoever needs no more of it answers before the end, and closes.
        biased;
        answer = reader.next() => answer,
        sent = sending => match sent {
            Ok(()) => reader.next().await,
            Err(error) => Err(error),
        },
    };
    let frame = answer?.ok_or(io::ErrorKind::ConnectionAborted)?;
    match codec::decode::<ResponseV1>("response", &frame.body)? {
        ResponseV1::Snapshot { vote: answer } => {
            check_term(answer, vote.leader_id.term)?;
            Ok(SnapshotResponse::new(answer.into()))
        }
        ResponseV1::Failed(reason) => Err(io::Error::other(reason)),
        other => Err(io::Error::other(format!("unexpected answer to a snapshot: {other:?}"))),
    }
}

async fn send(writer: &mut Output, request: &RequestV1<'_>) -> io::Result<()> {
    send_frame(writer, &frame::encode("request", 0, request)?).await
}

async fn send_frame(writer: &mut Output, frame: &[u8]) -> io::Result<()> {
    tokio::time::timeout(SNAPSHOT_UNREAD_MAX, writer.write_all(frame))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Hands what is written to the sending task, a chunk at a time.
struct ChunkSender(mpsc::Sender<Vec<u8>>);

impl io::Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // What is longer than the buffer comes here as it is.
        let bytes = &bytes[..bytes.len().min(SNAPSHOT_CHUNK_BYTES)];
        #[cfg(test)]
        if turmoil::in_simulation() {
            self.0.try_send(bytes.to_vec()).map_err(io::Error::other)?;
            return Ok(bytes.len());
        }
        self.0.blocking_send(bytes.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
