//! The receiving end of a [snapshot transfer](crate::consensus::snapshot_sender), used both by a
//! follower that is behind and by a node that replaces its damaged checkpoint.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::codec;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::types::id_codec::VoteV1;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::checkpoint::incoming::{
    FileMismatch, IncomingSnapshot, PendingSync, StagedCheckpoint,
};
use tokio::sync::mpsc;

use crate::consensus::snapshot_sender::{SNAPSHOT_CHUNK_BYTES, with_keepalives};
use crate::transport::frame::{self, FrameReader, READ_TIMEOUT, invalid_data};
use crate::transport::handshake::client::Connection;
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::socket::stream::{PeerReader, PeerWriter};

/// Maximum number of chunks queued for writing.
const QUEUED_CHUNKS_MAX: usize = 2;
/// Maximum number of queued syncs, which limits how far writing runs ahead of the disk.
const QUEUED_SYNCS_MAX: usize = 4;
/// Maximum wait for the sender to close the connection after the final response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Reader = FrameReader<PeerReader>;

/// Requests a member's checkpoint that includes the log index `index_min`. Returns the member's vote,
/// and [`receive_checkpoint`] must follow.
pub(super) async fn request_checkpoint(
    connection: &mut Connection,
    index_min: u64,
) -> io::Result<VoteV1> {
    connection.reader.set_read_timeout(READ_TIMEOUT);
    let request = frame::encode("request", 0, &RequestV1::FetchCheckpoint { index_min })?;
    connection.writer.write_all(&request).await?;
    match codec::decode("response", &next_body(connection).await?)? {
        ResponseV1::CurrentVote(vote) => Ok(vote),
        ResponseV1::Failed(reason) => Err(io::Error::other(reason)),
        other => Err(invalid_data(format!("unexpected response: {other:?}"))),
    }
}

/// Receives and loads a checkpoint in `checkpoints`, and passes it to `finish` on a blocking thread.
/// Tells the sender, whose vote is `vote`, the outcome.
pub(super) async fn receive_checkpoint<T: Send + 'static>(
    connection: &mut Connection,
    vote: VoteV1,
    checkpoints: &Arc<Checkpoints>,
    finish: impl FnOnce(StagedCheckpoint) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let receive = async {
        // The manifest repeats everything in `SnapshotBegin` that matters here.
        next_body(connection).await?;
        let Connection { reader, writer, .. } = connection;
        let manifest = read_manifest(reader).await?;
        let receiver = Arc::clone(checkpoints);
        let begin = blocking(move || receiver.begin_receiving(&manifest));
        let incoming = with_keepalives(writer, begin).await??;
        respond(writer, &ResponseV1::SnapshotOffsets(incoming.offsets().to_vec())).await?;
        with_keepalives(writer, async {
            let never = pin!(std::future::pending());
            let incoming = receive_chunks(reader, incoming, never, |_| {}).await?;
            let receiver = Arc::clone(checkpoints);
            blocking(move || finish(receiver.stage(incoming)?)).await?
        })
        .await
    };
    let received = receive.await;
    let response = match &received {
        Ok(_) => ResponseV1::Snapshot { vote },
        Err(error) => error_response(error),
    };
    // The outcome does not depend on whether the sender learns it.
    drop(respond_and_close(&mut connection.reader, &mut connection.writer, &response).await);
    received
}

pub(super) async fn next_body(connection: &mut Connection) -> io::Result<Bytes> {
    let frame = connection.reader.next_frame().await?;
    Ok(frame.ok_or(io::ErrorKind::UnexpectedEof)?.body)
}

pub(super) async fn read_manifest(reader: &mut Reader) -> io::Result<Bytes> {
    let frame = reader.next_frame().await?.ok_or_else(truncated_error)?;
    match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
        RequestV1::SnapshotManifest { bytes } => Ok(frame.body.slice_ref(bytes)),
        _ => Err(invalid_data("SnapshotBegin must be followed by SnapshotManifest")),
    }
}

/// Stores the chunks of a transfer in `incoming` until it ends or `superseded` resolves. Calls
/// `count_bytes` with the size of each.
pub(super) async fn receive_chunks(
    reader: &mut Reader,
    incoming: IncomingSnapshot,
    superseded: Pin<&mut impl Future<Output = ()>>,
    count_bytes: impl FnMut(usize),
) -> io::Result<IncomingSnapshot> {
    let (chunks, queue) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let read = unless_superseded(superseded, read_chunks(reader, chunks, count_bytes));
    // Storing ends soon after reading does. Wait for it, so that the next transfer has the files to
    // itself.
    let (read, stored) = tokio::join!(read, store_chunks(incoming, queue));
    let incoming = stored?;
    read.map(|()| incoming)
}

/// Forwards snapshot chunks to `chunks` until the snapshot ends.
async fn read_chunks(
    reader: &mut Reader,
    chunks: mpsc::Sender<Bytes>,
    mut count_bytes: impl FnMut(usize),
) -> io::Result<()> {
    loop {
        let frame = tokio::select! {
            biased;
            // Storing failed, and its error is reported instead.
            () = chunks.closed() => return Ok(()),
            frame = reader.next_frame() => frame?.ok_or_else(truncated_error)?,
        };
        match codec::decode::<RequestV1<'_>>("request", &frame.body)? {
            RequestV1::SnapshotChunk { bytes } if bytes.len() <= SNAPSHOT_CHUNK_BYTES => {
                count_bytes(bytes.len());
                drop(chunks.send(frame.body.slice_ref(bytes)).await);
            }
            RequestV1::SnapshotEnd => return Ok(()),
            _ => {
                return Err(invalid_data("unexpected request during a snapshot transfer"));
            }
        }
    }
}

/// Writes and syncs `chunks`. Writing continues during a sync. A slow disk fills both queues, which
/// applies backpressure to the sender.
async fn store_chunks(
    mut incoming: IncomingSnapshot,
    mut chunks: mpsc::Receiver<Bytes>,
) -> io::Result<IncomingSnapshot> {
    let (syncs, mut queue) = mpsc::channel::<PendingSync>(QUEUED_SYNCS_MAX);
    let write = async move {
        // If a sync failed, its error is reported instead.
        while !syncs.is_closed()
            && let Some(chunk) = chunks.recv().await
        {
            let written = blocking(move || incoming.write(&chunk).map(|due| (incoming, due)));
            let due;
            (incoming, due) = written.await??;
            for sync in due {
                drop(syncs.send(sync).await);
            }
        }
        io::Result::Ok(incoming)
    };
    let sync = async move {
        while let Some(sync) = queue.recv().await {
            blocking(move || sync.run()).await??;
        }
        io::Result::Ok(())
    };
    let (written, synced) = tokio::join!(write, sync);
    synced.and(written)
}

/// Runs `work` until `superseded` resolves, which must not have happened in an earlier call.
pub(super) async fn unless_superseded<T>(
    superseded: Pin<&mut impl Future<Output = ()>>,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        biased;
        () = superseded => Err(io::Error::other("superseded by a newer snapshot")),
        result = work => result,
    }
}

pub(super) async fn respond(writer: &mut PeerWriter, response: &ResponseV1) -> io::Result<()> {
    writer.write_all(&frame::encode("response", 0, response)?).await
}

pub(super) async fn respond_and_close(
    reader: &mut Reader,
    writer: &mut PeerWriter,
    response: &ResponseV1,
) -> io::Result<()> {
    respond(writer, response).await?;
    // Closing with unread data resets the connection, and the sender could miss the response.
    let drained = async { while let Ok(Some(_)) = reader.next_frame().await {} };
    drop(tokio::time::timeout(DRAIN_TIMEOUT, drained).await);
    Ok(())
}

/// Returns the final response to a failed transfer.
pub(super) fn error_response(error: &io::Error) -> ResponseV1 {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(FileMismatch { index }) => ResponseV1::SnapshotFileMismatch { index: *index as u64 },
        None => ResponseV1::Failed(error.to_string()),
    }
}

fn truncated_error() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the snapshot transfer ended prematurely")
}
