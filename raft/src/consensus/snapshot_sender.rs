//! Sends a snapshot to a follower that lags far behind. See also the [receiving
//! side](crate::store::rpc_server::snapshot_receiver).
//!
//! 1. The sender announces the checkpoint with `SnapshotBegin` and `SnapshotManifest`.
//! 2. The receiver responds with `SnapshotOffsets`: how much of each file it already has.
//! 3. The sender sends the rest of each file as `SnapshotChunk`s, followed by `SnapshotEnd`.
//! 4. The receiver installs the snapshot and responds with its vote. It may also end the transfer
//!    earlier, with its vote or an error.
//!
//! The transfer runs at normal priority and is not throttled, because the cluster tolerates one
//! failure less until it completes.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::types::membership_codec::StoredMembershipV2;
use hearthdb_state::types::raft::{TypeConfig, Vote};
use hearthdb_storage::checkpoint::outgoing::{OutgoingFiles, PinnedCheckpoint};
use openraft::raft::SnapshotResponse;

use crate::transport::frame;
use crate::transport::frame::{FrameReader, KEEPALIVE, READ_TIMEOUT, invalid_data};
use crate::transport::handshake::client::{Connection, read_record};
use crate::transport::handshake::registry::check_term;
use crate::transport::metrics::PeerMetrics;
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::socket::options::SNAPSHOT_SEND_TIMEOUT;
use crate::transport::socket::stream::{PeerReader, PeerWriter};

/// Maximum number of snapshot bytes per frame.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// Sends the files of `checkpoint` that the peer lacks, and waits until the peer has installed it.
pub(crate) async fn send_snapshot(
    connection: &mut Connection,
    vote: Vote,
    checkpoint: PinnedCheckpoint,
    metrics: &PeerMetrics,
) -> io::Result<SnapshotResponse<TypeConfig>> {
    let (meta, manifest) = (checkpoint.meta(), checkpoint.manifest()?);
    let files = Arc::new(checkpoint.into_files());
    // The gauges include this snapshot until the peer has installed it.
    let (mut sent, _total) = metrics.track_snapshot_send(files.sizes().sum());
    let begin = RequestV1::SnapshotBegin {
        vote: vote.into(),
        last_log_id: meta.last_log_id.map(Into::into),
        membership: StoredMembershipV2::from(&meta.last_membership),
    };
    let Connection { reader, writer, .. } = connection;
    // Installation has no time limit, because it depends on the peer's disk. The peer sends
    // keepalives in the meantime.
    reader.set_read_timeout(READ_TIMEOUT);
    send(writer, &begin).await?;
    send(writer, &RequestV1::SnapshotManifest { bytes: &manifest }).await?;
    let mut response = receive(reader).await?;
    if let ResponseV1::SnapshotOffsets(offsets) = &response {
        let sending = send_files(writer, &files, offsets, |bytes| sent.add(bytes));
        response = tokio::select! {
            // A peer that does not need the rest responds early.
            biased;
            response = receive(reader) => response,
            sent = sending => match sent {
                Ok(()) => receive(reader).await,
                Err(error) => Err(error),
            },
        }?;
    }
    match response {
        ResponseV1::Snapshot { vote: response } => {
            check_term(response, vote.leader_id.term)?;
            Ok(SnapshotResponse::new(response.into()))
        }
        ResponseV1::SnapshotFileMismatch { index } => {
            let index = usize::try_from(index).map_err(invalid_data)?;
            blocking(move || files.verify(index)).await??;
            Err(io::Error::other(format!(
                "the peer's copy of file {index} of the snapshot was corrupt; sending it again"
            )))
        }
        ResponseV1::Failed(reason) => Err(io::Error::other(reason)),
        other => Err(io::Error::other(format!("unexpected response to a snapshot: {other:?}"))),
    }
}

/// Sends each file from its offset. Passes the sizes of the skipped and sent parts to `count`.
async fn send_files(
    writer: &mut PeerWriter,
    files: &Arc<OutgoingFiles>,
    offsets: &[u64],
    mut count: impl FnMut(usize),
) -> io::Result<()> {
    let sizes: Vec<u64> = files.sizes().collect();
    if offsets.len() != sizes.len() || offsets.iter().zip(&sizes).any(|(at, size)| at > size) {
        return Err(invalid_data("the peer's offsets do not match the snapshot's files"));
    }
    count(usize::try_from(offsets.iter().sum::<u64>()).unwrap_or(usize::MAX));
    let mut buffer = vec![0; SNAPSHOT_CHUNK_BYTES];
    // Each chunk is read while the previous one is sent.
    let mut previous: Option<(Bytes, usize)> = None;
    for (index, (&start, &size)) in offsets.iter().zip(&sizes).enumerate() {
        for offset in (start..size).step_by(SNAPSHOT_CHUNK_BYTES) {
            let rest = usize::try_from(size - offset).unwrap_or(usize::MAX);
            let (len, files) = (rest.min(SNAPSHOT_CHUNK_BYTES), Arc::clone(files));
            let reading = blocking(move || {
                files.read(index, offset, &mut buffer[..len])?;
                let bytes = &buffer[..len];
                let chunk = frame::encode("request", 0, &RequestV1::SnapshotChunk { bytes })?;
                io::Result::Ok((buffer, chunk))
            });
            if let Some((chunk, len)) = previous.take() {
                send_frame(writer, &chunk).await?;
                count(len);
            }
            let chunk;
            (buffer, chunk) = with_keepalives(writer, reading).await??;
            previous = Some((chunk, len));
        }
    }
    if let Some((chunk, len)) = previous {
        send_frame(writer, &chunk).await?;
        count(len);
    }
    send(writer, &RequestV1::SnapshotEnd).await
}

/// Runs `work`, and sends keepalives meanwhile so that the peer keeps waiting.
pub(crate) async fn with_keepalives<T>(
    writer: &mut PeerWriter,
    work: impl Future<Output = T>,
) -> T {
    let (mut work, mut keepalive) = (std::pin::pin!(work), frame::keepalive_interval());
    loop {
        tokio::select! {
            biased;
            output = &mut work => return output,
            // The next read or write detects a broken connection.
            _ = keepalive.tick() => drop(writer.write_all(&KEEPALIVE).await),
        }
    }
}

/// Reads the next response. Cancel safe.
async fn receive(reader: &mut FrameReader<PeerReader>) -> io::Result<ResponseV1> {
    read_record(reader, "response").await
}

async fn send(writer: &mut PeerWriter, request: &RequestV1<'_>) -> io::Result<()> {
    send_frame(writer, &frame::encode("request", 0, request)?).await
}

async fn send_frame(writer: &mut PeerWriter, frame: &[u8]) -> io::Result<()> {
    tokio::time::timeout(SNAPSHOT_SEND_TIMEOUT, writer.write_all(frame))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}
