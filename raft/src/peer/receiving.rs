//! Receiving a snapshot, one at a time: two would take twice the memory.
//!
//! The newest goes first. A leader sends one at a time, so that whatever is still being received when another one
//! begins has been given up, or comes from an earlier leader. And a sender that says nothing for seconds is given
//! up: meanwhile nothing else is written to the disk.

use std::io::{self, Read};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;

use crate::codec;
use crate::consensus::types::{TypeConfig, Vote};
use crate::peer::frame::{self, ALIVE, FrameReader, invalid};
use crate::peer::greet::Caller;
use crate::peer::message::{RequestV1, ResponseV1, snapshot_meta};
use crate::peer::metrics::Share;
use crate::peer::server::Service;
use crate::peer::stream::Input;
use crate::snapshot::data::SnapshotData;
use crate::threads::background;

/// Chunks of a snapshot that wait to be decoded.
const CHUNKS_QUEUED: usize = 4;

impl Service {
    pub(super) async fn receive_snapshot(self: Arc<Self>, caller: Caller) -> io::Result<()> {
        let Caller { hello, mut reader, mut writer, .. } = caller;
        let response = {
            let mut installing = pin!(self.install(hello.from, &mut reader));
            let mut alive = frame::alive_interval();
            loop {
                tokio::select! {
                    installed = &mut installing => break installed,
                    _ = alive.tick() => {
                        // A sender that has gone is noticed by the reading side.
                        drop(writer.write_all(&ALIVE).await);
                    }
                }
            }
        };
        let response = match response {
            Ok(response) => ResponseV1::Snapshot { vote: response.vote.into() },
            Err(error) => {
                tracing::warn!(%error, "a snapshot was not installed");
                ResponseV1::Failed(error.to_string())
            }
        };
        writer.write_all(&frame::encode("response", 0, &response)?).await
    }

    async fn install(
        &self,
        from: u64,
        reader: &mut FrameReader<Input>,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        let begin = reader.next().await?.ok_or_else(ended)?;
        let RequestV1::SnapshotBegin { vote, last_log_id, membership } =
            codec::decode("request", &begin.body)?
        else {
            return Err(invalid("a snapshot begins with SnapshotBegin"));
        };
        self.check_leader(from, vote).await?;
        let held = self.local.read_index.held_vote();
        if vote < held {
            // Raft would say the same when all of it was received.
            return Ok(SnapshotResponse::new(held.into()));
        }
        if last_log_id.is_none_or(|last| last.term > vote.term) {
            return Err(invalid("a snapshot ends within the log of the leader that sends it"));
        }
        let meta = snapshot_meta(last_log_id, membership)?;
        let gives_way =
            self.receiving.begin(vote).ok_or_else(|| io::Error::other("a later leader sends one"))?;
        let mut gives_way = pin!(gives_way);
        let _one = tokio::select! {
            one = self.receiving.one.lock() => one,
            () = &mut gives_way => return Err(newer()),
        };
        tracing::info!(index = meta.last_log_id.map(|id| id.index), "receiving a snapshot");

        // Until it is installed.
        let mut received = self.metrics.receiving();
        let (chunks, queue) = mpsc::channel::<Bytes>(CHUNKS_QUEUED);
        let checkpoints = Arc::clone(&self.checkpoints);
        // A slow disk fills the queue, and that slows the sender down.
        let receive = background::run_on_input("snapshot", move || {
            checkpoints.receive(Chunks { queue, rest: Bytes::new() })
        });
        let read = tokio::select! {
            read = read_chunks(reader, chunks, &mut received) => read,
            () = &mut gives_way => Err(newer()),
        };
        // Ends soon when its input has: until then it is not another one's turn.
        let incoming = receive.await;
        read?;
        let incoming = incoming?;
        if incoming.view().last_applied != meta.last_log_id {
            return Err(invalid("a snapshot is not what its beginning says"));
        }
        let snapshot = openraft::storage::Snapshot { meta, snapshot: SnapshotData::Incoming(incoming) };
        let vote = Vote::from(vote);
        self.local.raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)
    }
}

/// Hands the chunks of a snapshot over until its end.
async fn read_chunks(
    reader: &mut FrameReader<Input>,
    chunks: mpsc::Sender<Bytes>,
    received: &mut Share,
) -> io::Result<()> {
    loop {
        let frame = reader.next().await?.ok_or_else(ended)?;
        match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::SnapshotChunk { bytes } => {
                received.add(bytes.len());
                // What failed ended the queue; its error is the one to report.
                if chunks.send(frame.body.slice_ref(bytes)).await.is_err() {
                    return Ok(());
                }
            }
            RequestV1::SnapshotEnd => return Ok(()),
            _ => return Err(invalid("not a part of a snapshot")),
        }
    }
}

fn newer() -> io::Error {
    io::Error::other("a newer one takes its place")
}

fn ended() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the snapshot ended early")
}

/// The chunks of a snapshot as one stream. Blocks; ends when the sending side is dropped.
struct Chunks {
    queue: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for Chunks {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            #[cfg(test)]
            if turmoil::in_simulation() {
                self.rest = self.queue.try_recv().unwrap_or_default();
                return if self.rest.is_empty() { Ok(0) } else { self.read(into) };
            }
            match self.queue.blocking_recv() {
                Some(chunk) => self.rest = chunk,
                None => return Ok(0),
            }
        }
        let bytes = self.rest.len().min(into.len());
        into[..bytes].copy_from_slice(&self.rest.split_to(bytes));
        Ok(bytes)
    }
}
