//! openraft's state machine interface: applies entries, writes checkpoints, offers them to
//! followers, and installs the leader's.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::batch::CommandBatch;
use hearthdb_state::snapshot::frozen_state::FrozenState;
use hearthdb_state::state::contents::State;
use hearthdb_state::types::raft::{
    Entry, LogId, Payload, SnapshotMeta, StoredMembership, TypeConfig,
};
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};

use crate::consensus::snapshot_data::SnapshotData;
use crate::consensus::state_machine::{
    DecodedEntry, PendingEntry, StateHandle, StateMachine, entry_size,
};

/// Number of commands after which a batch is applied and its replies are sent. This limits how long
/// a read can be blocked.
const BATCH_COMMANDS_MAX: usize = 4096;
/// Size of the commands after which a batch is applied.
const BATCH_BYTES_MAX: usize = 4 << 20;

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

impl StateMachine {
    /// Applies and drains `batch`, in several steps if its changes are large.
    async fn apply_all(&mut self, batch: &mut Vec<PendingEntry>) -> io::Result<()> {
        for (entry, responder) in batch.iter_mut() {
            // An entry that this node has proposed was admitted then.
            if responder.is_none() {
                self.handle.memory_pressure().admit(entry.commands()).await;
            }
        }
        let _guard = self.handle.lock_apply().await;
        if !batch.is_empty() {
            self.apply_with_io(batch).await?;
        }
        // Take the rest one by one, because each step prefetches the values of all its entries.
        for entry in std::mem::take(batch) {
            tokio::task::yield_now().await;
            self.apply_with_io(&mut vec![entry]).await?;
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let slot = self.handle.lock()?;
        let (last_applied, membership) = slot.position();
        Ok((last_applied, (**membership).clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut batch, mut commands, mut bytes) = (Vec::new(), 0, 0);
        let mut piece = Vec::new().into_iter();
        while let Some(mut entry) = entries.try_next().await? {
            if entry.0.payload == Payload::Normal(CommandBatch::UNREAD) {
                let log_id = entry.0.log_id;
                if piece.as_slice().last().is_none_or(|last: &Entry| last.log_id < log_id) {
                    let end = log_id.index + 1 + entries.size_hint().0 as u64;
                    piece = self.log.read_piece(log_id.index, end)?.into_iter();
                }
                entry.0 = piece.find(|read| read.log_id == log_id).ok_or_else(|| {
                    io::Error::other(format!("cannot apply entry {log_id}: it is not in the log"))
                })?;
            }
            let size = entry_size(&entry.0);
            (commands, bytes) = (commands + size.0, bytes + size.1);
            batch.push((DecodedEntry::new(entry.0), entry.1));
            if commands >= BATCH_COMMANDS_MAX || bytes >= BATCH_BYTES_MAX {
                self.apply_all(&mut batch).await?;
                (commands, bytes) = (0, 0);
            }
        }
        self.apply_all(&mut batch).await
    }

    /// Freezes the state for the next checkpoint.
    async fn get_snapshot_builder(&mut self) -> CheckpointBuilder {
        let _guard = self.handle.lock_apply().await;
        CheckpointBuilder {
            checkpoints: Arc::clone(&self.checkpoints),
            state: self.handle.clone(),
            watches: Arc::clone(&self.watches),
            frozen: self.handle.freeze().transpose(),
        }
    }

    /// Returns the last durable checkpoint, or `None` if it is empty. A quarantined node's
    /// checkpoint cannot be sent.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let checkpoint = self.checkpoints.pin();
        let meta = checkpoint.meta();
        // Only a leader is asked for a snapshot, and a quarantined leader transfers leadership.
        let is_quarantined = self.handle.quarantine().cause().is_some();
        let snapshot = if is_quarantined || self.checkpoints.last_position().is_discarded {
            SnapshotData::OnDisk
        } else {
            SnapshotData::Outgoing(checkpoint)
        };
        Ok(meta.last_log_id.map(|_| Snapshot { meta, snapshot }))
    }

    /// Replaces the state, on disk and then in memory, with a received snapshot. Raft handles no
    /// requests meanwhile, so the snapshot is already stored and loaded.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> io::Result<()> {
        let received = match data {
            SnapshotData::Incoming(received) => received,
            // openraft's storage tests pass a snapshot directly between two state machines.
            #[cfg(test)]
            SnapshotData::Outgoing(pinned) => {
                let staged = super::storage_tests::stage(pinned, &self.checkpoints)?;
                Box::new(self.checkpoints.load_received(staged)?)
            }
            _ => {
                let reason = "only a snapshot received from a peer can be installed";
                return Err(io::Error::other(reason));
            }
        };
        let view = Arc::clone(received.view());
        if view.snapshot_meta() != *meta {
            let reason = format!(
                "snapshot metadata mismatch: contents have {:?}, expected {meta:?}",
                view.snapshot_meta()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let _guard = self.handle.lock_apply().await;
        let checkpoints = Arc::clone(&self.checkpoints);
        blocking(move || checkpoints.install(*received)).await??;
        self.handle.replace(&self.watches, State::from_checkpointed(&view))?;
        self.handle.with_state(|state| self.metrics.observe(state));
        self.metrics.snapshot_installs.inc();
        Ok(())
    }
}

/// Makes a frozen state durable, then reports it to openraft as a snapshot, which lets the log be
/// purged.
pub struct CheckpointBuilder {
    checkpoints: Arc<Checkpoints>,
    state: StateHandle,
    watches: Arc<Watches>,
    /// `None` once writing has started, or if the node has no state.
    frozen: Option<io::Result<FrozenState>>,
}

impl RaftSnapshotBuilder<TypeConfig> for CheckpointBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let position = match self.frozen.take() {
            Some(frozen) => self.checkpoints.write(frozen?).await?,
            None => self.checkpoints.last_position(),
        };
        // On a full disk, the checkpoint has left out the segments that hold only garbage.
        if (self.state).with_state(|state| state.history.log.has_obsolete_segments()) == Some(true)
        {
            let wakeups = self.state.update_local_state(|state| {
                state.history.log.remove_obsolete_segments();
                self.watches.restart(state)
            });
            wakeups.unwrap_or_default().wake();
        }
        Ok(Snapshot { meta: position.meta(), snapshot: SnapshotData::OnDisk })
    }
}
