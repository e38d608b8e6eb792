//! Receives snapshots, one at a time, because two would need twice the memory and disk space. See
//! the [sending side](crate::consensus::snapshot_sender) for the protocol.
//!
//! The newest transfer wins. A leader sends only one snapshot at a time, so any transfer still
//! running when another starts was either abandoned or comes from an earlier leader. A transfer is
//! also aborted if the sender is silent for several seconds, because it suspends checkpoints. The
//! next transfer continues with the bytes received so far.
//!
//! The [replacement](crate::consensus::state_machine::replacement) begins once all files have arrived. If
//! they fit on the disk only in place of the node's own, it discards those first.
//!
//! A node that has discarded its checkpoint, or whose log is blocked on a full disk, accepts no log
//! entries. Its capacity report makes the leader purge them, and so send a snapshot.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hearthdb_io::codec;
use hearthdb_io::sys::is_disk_full_error;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::state::contents::State;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::{SnapshotMeta, TypeConfig, Vote};
use hearthdb_storage::checkpoint::incoming::{IncomingSnapshot, ReceivedSnapshot};
use openraft::raft::{AppendEntriesRequest, AppendError, SnapshotResponse};

use crate::consensus::snapshot_data::SnapshotData;
use crate::consensus::snapshot_sender::with_keepalives;
use crate::store::replicas::check_values_exist;
use crate::store::rpc_server::RpcServer;
use crate::store::snapshot_stream::{
    Reader, error_response, read_manifest, receive_chunks, respond, respond_and_close,
    unless_superseded,
};
use crate::transport::frame::{READ_TIMEOUT, invalid_data};
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::{RequestV1, ResponseV1, StreamAppendV1, snapshot_meta};
use crate::transport::socket::stream::PeerWriter;

/// Delay before log entries are refused, because the leader sends them again at once.
const REFUSAL_DELAY: Duration = Duration::from_millis(500);

impl RpcServer {
    pub(crate) async fn receive_snapshot(
        self: Arc<Self>,
        caller: InboundConnection,
        begin: &[u8],
    ) -> io::Result<()> {
        let InboundConnection { handshake, mut reader, mut writer, .. } = caller;
        let installed = self.receive_and_install(handshake.from, begin, &mut reader, &mut writer);
        let response = match installed.await {
            Ok(response) => ResponseV1::Snapshot { vote: response.vote.into() },
            Err(error) => {
                tracing::warn!(%error, "failed to install a snapshot");
                error_response(&error)
            }
        };
        respond_and_close(&mut reader, &mut writer, &response).await
    }

    async fn receive_and_install(
        &self,
        from: u64,
        begin: &[u8],
        reader: &mut Reader,
        writer: &mut PeerWriter,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        let (vote, meta) = with_keepalives(writer, self.read_header(from, begin)).await?;
        let current_vote = self.read_index.current_vote();
        if vote < current_vote {
            // Raft would return the same response after receiving the whole snapshot.
            return Ok(SnapshotResponse::new(current_vote.into()));
        }
        let superseded = self
            .snapshot_slot
            .begin(vote)
            .ok_or_else(|| io::Error::other("a later leader is already sending a snapshot"))?;
        let mut superseded = pin!(superseded);
        let slot = unless_superseded(superseded.as_mut(), async {
            Ok(self.snapshot_slot.mutex.lock().await)
        });
        let _slot_guard = with_keepalives(writer, slot).await?;
        if meta.last_log_id <= self.checkpoints.last_position().last_applied {
            // An earlier transfer succeeded, but its response was lost.
            return Ok(SnapshotResponse::new(self.read_index.current_vote().into()));
        }
        if self.replacer.must_unload() && !self.is_behind(&meta) {
            return with_keepalives(writer, self.acknowledge_from_log(vote, &meta)).await;
        }
        tracing::info!(index = meta.last_log_id.map(|id| id.index), "receiving a snapshot");
        if self.is_behind(&meta) {
            self.replacer.snapshot_offered.notify_waiters();
        }

        let incoming = with_keepalives(writer, async {
            let manifest = unless_superseded(superseded.as_mut(), read_manifest(reader)).await?;
            let checkpoints = Arc::clone(&self.checkpoints);
            let offered = manifest.clone();
            match blocking(move || checkpoints.begin_receiving(&offered)).await? {
                Err(error) if is_disk_full_error(&error) => {
                    // The leader's next attempt finds the space.
                    self.make_room(from, &meta, manifest).await?;
                    Err(error)
                }
                begun => begun,
            }
        });
        let incoming = incoming.await?;
        // The gauge counts these bytes until the snapshot is installed.
        let mut received = self.metrics.track_snapshot_receive();
        let offsets = incoming.offsets().to_vec();
        let resumed_bytes: u64 = offsets.iter().sum();
        if resumed_bytes > 0 {
            tracing::info!(resumed_bytes, "resuming an earlier snapshot transfer");
            received.add(usize::try_from(resumed_bytes).unwrap_or(usize::MAX));
        }
        respond(writer, &ResponseV1::SnapshotOffsets(offsets)).await?;
        // The sender was silent while it waited for the offsets.
        reader.set_read_timeout(READ_TIMEOUT);

        with_keepalives(writer, async {
            let count = |bytes| received.add(bytes);
            let incoming = receive_chunks(reader, incoming, superseded, count).await?;
            self.install(vote, meta, incoming).await
        })
        .await
    }

    /// Returns whether this node's log lacks the snapshot's last entry. Otherwise the node may be part
    /// of the majority that holds it.
    fn is_behind(&self, meta: &SnapshotMeta) -> bool {
        // The entry is committed, so a log that ends with a later ID has it.
        self.status.log.last_log_id() < meta.last_log_id.map(LogIdV1::from)
    }

    /// Responds to a snapshot whose last entry is in this node's log, without receiving it. The leader
    /// may have missed the acknowledgement of that entry.
    async fn acknowledge_from_log(
        &self,
        vote: VoteV1,
        meta: &SnapshotMeta,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        if self.status.needs_snapshot() {
            return Err(io::Error::other("the node needs a snapshot that is newer than its log"));
        }
        // This is a heartbeat that the leader could have sent. Raft responds once the log is durable.
        let heartbeat = AppendEntriesRequest {
            vote: vote.into(),
            prev_log_id: meta.last_log_id,
            entries: Vec::new(),
            leader_commit: None,
        };
        let mut results = Box::pin(self.raft.stream_append(stream::iter([heartbeat])));
        match results.next().await.transpose().map_err(io::Error::other)? {
            Some(Ok(_)) => Ok(SnapshotResponse::new(vote.into())),
            Some(Err(AppendError::HigherVote(higher))) => Ok(SnapshotResponse::new(higher)),
            _ => Err(io::Error::other("the log has changed meanwhile")),
        }
    }

    /// Discards this node's state if that makes room on the disk for the snapshot and is safe.
    async fn make_room(&self, from: u64, meta: &SnapshotMeta, manifest: Bytes) -> io::Result<()> {
        let checkpoints = Arc::clone(&self.checkpoints);
        if self.is_behind(meta)
            && blocking(move || checkpoints.fits_only_in_place(&manifest)).await??
        {
            self.replacer.wait_until_idle().await;
            self.check_no_last_copy(from, meta).await?;
            self.discard_state(meta).await?;
        }
        Ok(())
    }

    /// Fails if this node may have the last copy of a value.
    async fn check_no_last_copy(&self, from: u64, meta: &SnapshotMeta) -> io::Result<()> {
        let sender = meta.last_membership.membership().get_node(&from);
        let sender = sender.ok_or_else(|| invalid_data("the snapshot does not list its sender"))?;
        let Some(own) = self.state.with_state(State::clone) else { return Ok(()) };
        check_values_exist(own, &self.peers, from, sender).await
    }

    /// Fails, and keeps the state, unless this node is behind.
    async fn discard_state(&self, meta: &SnapshotMeta) -> io::Result<()> {
        if !self.is_behind(meta) {
            return Err(io::Error::other("the log has reached the snapshot meanwhile"));
        }
        let (checkpoints, watches) = (Arc::clone(&self.checkpoints), Arc::clone(&self.watches));
        let state = self.state.clone();
        blocking(move || state.discard(&checkpoints, &watches)).await??;
        tracing::warn!("discarded this node's outdated state to make room for a snapshot");
        Ok(())
    }

    /// Responds to the first request of a replication session without appending anything. A
    /// conflict is still reported, because a new leader learns from it where this log ends.
    pub(super) async fn refuse_entries(&self, mut caller: InboundConnection) -> io::Result<()> {
        let Some(frame) = caller.reader.next_frame().await? else {
            return Ok(());
        };
        let RequestV1::Append(append) = codec::decode("request", &frame.body)? else {
            return Err(invalid_data("unexpected request type on the append channel"));
        };
        let (vote, current_vote) = (append.vote(), self.read_index.current_vote());
        self.check_leader(caller.handshake.from, vote, std::iter::empty()).await?;
        let last = self.status.log.last_log_id();
        let is_missing =
            |id: &LogIdV1| last.is_none_or(|last| id.index > last.index || id.term > last.term);
        let previous = append.into_request()?.prev_log_id.map(LogIdV1::from);
        let response = match previous.filter(is_missing) {
            _ if vote < current_vote => {
                ResponseV1::StreamAppend(StreamAppendV1::HigherVote(current_vote))
            }
            Some(id) => ResponseV1::StreamAppend(StreamAppendV1::Conflict(id)),
            None => {
                tokio::time::sleep(REFUSAL_DELAY).await;
                ResponseV1::Failed("the node is short of space and needs a snapshot".into())
            }
        };
        respond_and_close(&mut caller.reader, &mut caller.writer, &response).await
    }

    /// Decodes and checks `SnapshotBegin`.
    async fn read_header(&self, from: u64, begin: &[u8]) -> io::Result<(VoteV1, SnapshotMeta)> {
        let RequestV1::SnapshotBegin { vote, last_log_id, membership } =
            codec::decode("request", begin)?
        else {
            return Err(invalid_data("a snapshot transfer must start with SnapshotBegin"));
        };
        self.check_leader(from, vote, last_log_id.into_iter()).await?;
        self.history.verify_if_reachable(from).await?;
        if last_log_id.is_none_or(|last| last.term > vote.term) {
            return Err(invalid_data(
                "the snapshot's last log ID is missing or has a higher term than its sender",
            ));
        }
        Ok((vote, snapshot_meta(last_log_id, membership)?))
    }

    /// Loads the snapshot and passes it to Raft, which handles no requests while it installs one.
    async fn install(
        &self,
        vote: VoteV1,
        meta: SnapshotMeta,
        incoming: IncomingSnapshot,
    ) -> io::Result<SnapshotResponse<TypeConfig>> {
        // After a failed attempt, the node may still be loading its own files.
        self.replacer.wait_until_idle().await;
        let replacer = Arc::clone(&self.replacer);
        let stage = move || {
            let staged = replacer.checkpoints.stage(incoming)?;
            replacer.check_no_value_is_lost(&staged).map(|()| staged)
        };
        let (staged, raft) = (blocking(stage).await??, self.raft.clone());
        let install = async move |received: ReceivedSnapshot| {
            if received.view().snapshot_meta() != meta {
                return Err(invalid_data("the snapshot's contents do not match its header"));
            }
            let snapshot = SnapshotData::Incoming(Box::new(received));
            let snapshot = openraft::storage::Snapshot { meta, snapshot };
            raft.install_full_snapshot(Vote::from(vote), snapshot).await.map_err(io::Error::other)
        };
        self.replacer.replace(staged, install).await
    }
}
