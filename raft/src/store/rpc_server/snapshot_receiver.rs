//! Receives snapshots, one at a time, because two would need twice the memory.
//!
//! The newest transfer wins. A leader sends only one snapshot at a time, so any transfer still
//! running when another starts was either abandoned or comes from an earlier leader. A transfer is
//! also aborted if the sender is silent for several seconds, because it blocks other disk writes.

use std::io::{self, Read};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;

use crate::codec;
use crate::consensus::snapshot_data::SnapshotData;
use crate::store::rpc_server::RpcServer;
use crate::threads::background;
use crate::transport::frame;
use crate::transport::frame::{FrameReader, KEEPALIVE, invalid_data};
use crate::transport::handshake::server::InboundConnection;
use crate::transport::metrics::GaugeGuard;
use crate::transport::rpc::message::{RequestV1, ResponseV1, snapshot_meta};
use crate::transport::socket::stream::PeerReader;
use crate::types::raft::{TypeConfig, Vote};

/// Maximum number of snapshot chunks queued for decoding.
const QUEUED_CHUNKS_MAX: usize = 4;

impl RpcServer {
    pub(crate) async fn receive_snapshot(
        self: Arc<Self>,
        caller: InboundConnection,
    ) -> io::Result<()> {
        let InboundConnection {
            handshake,
            mut reader,
            mut writer,
            ..
        } = caller;
        let response = {
            let mut installing = pin!(self.receive_and_install(handshake.from, &mut reader));
            let mut keepalive = frame::keepalive_interval();
            loop {
                tokio::select! {
                    installed = &mut installing => break installed,
                    _ = keepalive.tick() => {
                        // The read side detects a disconnected sender.
                        drop(writer.write_all(&KEEPALIVE).await);
                    }
                }
            }
        };
        let response = match response {
            Ok(response) => ResponseV1::Snapshot {
                vote: response.vote.into(),
            },
            Err(error) => {
                tracing::warn!(%error, "failed to install a snapshot");
                ResponseV1::Failed(error.to_string())
            }
        };
        writer
            .write_all(&frame::encode("response", 0, &response)?)
            .await
    }

    async fn receive_and_install(
        &self,
        from: u64,
        reader: &mut FrameReader<PeerReader>,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        let begin = reader.next_frame().await?.ok_or_else(truncated_error)?;
        let RequestV1::SnapshotBegin {
            vote,
            last_log_id,
            membership,
        } = codec::decode("request", &begin.body)?
        else {
            return Err(invalid_data(
                "a snapshot transfer must start with SnapshotBegin",
            ));
        };
        self.check_leader(from, vote).await?;
        let current_vote = self.read_index.current_vote();
        if vote < current_vote {
            // Raft would return the same response after receiving the whole snapshot.
            return Ok(SnapshotResponse::new(current_vote.into()));
        }
        if last_log_id.is_none_or(|last| last.term > vote.term) {
            return Err(invalid_data(
                "the snapshot's last log ID is missing or has a higher term than its sender",
            ));
        }
        let meta = snapshot_meta(last_log_id, membership)?;
        let superseded = self
            .snapshot_slot
            .begin(vote)
            .ok_or_else(|| io::Error::other("a later leader is already sending a snapshot"))?;
        let mut superseded = pin!(superseded);
        let _slot_guard = tokio::select! {
            guard = self.snapshot_slot.mutex.lock() => guard,
            () = &mut superseded => return Err(superseded_error()),
        };
        tracing::info!(
            index = meta.last_log_id.map(|id| id.index),
            "receiving a snapshot"
        );

        // The gauge counts these bytes until the snapshot is installed.
        let mut received = self.metrics.track_snapshot_receive();
        let (chunks, queue) = mpsc::channel::<Bytes>(QUEUED_CHUNKS_MAX);
        let checkpoints = Arc::clone(&self.checkpoints);
        // A slow disk fills the queue, which applies backpressure to the sender.
        let receive = background::run_streaming("snapshot", move || {
            checkpoints.receive(ChunkReader {
                queue,
                rest: Bytes::new(),
            })
        });
        let read = tokio::select! {
            read = read_chunks(reader, chunks, &mut received) => read,
            () = &mut superseded => Err(superseded_error()),
        };
        // The task ends soon after its input does. Wait for it before releasing the slot to the
        // next transfer.
        let incoming = receive.await;
        read?;
        let incoming = incoming?;
        if incoming.view().last_applied != meta.last_log_id {
            return Err(invalid_data(
                "the snapshot's contents do not match the last log ID in its header",
            ));
        }
        let snapshot = openraft::storage::Snapshot {
            meta,
            snapshot: SnapshotData::Incoming(incoming),
        };
        let vote = Vote::from(vote);
        self.raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(io::Error::other)
    }
}

/// Forwards snapshot chunks to `chunks` until the snapshot ends.
async fn read_chunks(
    reader: &mut FrameReader<PeerReader>,
    chunks: mpsc::Sender<Bytes>,
    received: &mut GaugeGuard,
) -> io::Result<()> {
    loop {
        let frame = reader.next_frame().await?.ok_or_else(truncated_error)?;
        match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::SnapshotChunk { bytes } => {
                received.add(bytes.len());
                // The decoder failed and closed the queue. Its error is reported instead.
                if chunks.send(frame.body.slice_ref(bytes)).await.is_err() {
                    return Ok(());
                }
            }
            RequestV1::SnapshotEnd => return Ok(()),
            _ => {
                return Err(invalid_data(
                    "unexpected request during a snapshot transfer",
                ));
            }
        }
    }
}

fn superseded_error() -> io::Error {
    io::Error::other("superseded by a newer snapshot")
}

fn truncated_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "the snapshot transfer ended prematurely",
    )
}

/// A blocking reader over the received chunks. It reaches EOF when the sender is dropped.
struct ChunkReader {
    queue: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            #[cfg(test)]
            if turmoil::in_simulation() {
                self.rest = self.queue.try_recv().unwrap_or_default();
                return if self.rest.is_empty() {
                    Ok(0)
                } else {
                    self.read(buffer)
                };
            }
            match self.queue.blocking_recv() {
                Some(chunk) => self.rest = chunk,
                None => return Ok(0),
            }
        }
        let bytes = self.rest.len().min(buffer.len());
        buffer[..bytes].copy_from_slice(&self.rest.split_to(bytes));
        Ok(bytes)
    }
}
