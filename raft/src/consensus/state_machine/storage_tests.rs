//! The state machine with the real log and checkpoints.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::{TryStreamExt, stream};
use hearthdb_state::command::batch::CommandBatch;
use hearthdb_state::state::contents::View;
use hearthdb_state::types::raft::{Entry, LogId, Payload, TypeConfig};
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::checkpoint::incoming::{PendingSync, StagedCheckpoint};
use hearthdb_storage::checkpoint::outgoing::PinnedCheckpoint;
use hearthdb_storage::log::{LogOptions, LogStore};
use openraft::storage::{RaftLogReader, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftSnapshotBuilder, StorageError};
use prometheus::{Histogram, HistogramOpts, IntGauge, Registry};
use tempfile::TempDir;

use super::metrics::StateMetrics;
use super::{StateHandle, StateMachine};
use crate::testing::fixtures::{plain, put};

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = TempDir::new().unwrap();
        let (log, machine) = open_storage(dir.path());
        Ok((dir, log, machine))
    }
}

/// Opens the checkpoints in `dir`, creating them if necessary.
fn open_checkpoints(dir: &Path) -> (Checkpoints, View) {
    let duration = Histogram::with_opts(HistogramOpts::new("d", "d")).unwrap();
    Checkpoints::create(dir).unwrap();
    let written = IntGauge::new("w", "w").unwrap();
    let (checkpoints, view) = Checkpoints::open(dir, 1 << 20, duration, written).unwrap();
    (checkpoints, view.unwrap())
}

/// Receives another directory's checkpoint, without a network.
pub(super) fn stage(pinned: PinnedCheckpoint, to: &Checkpoints) -> io::Result<StagedCheckpoint> {
    let mut incoming = to.begin_receiving(&pinned.manifest()?)?;
    let files = pinned.into_files();
    for (index, size) in files.sizes().enumerate() {
        let offset = incoming.offsets()[index];
        let mut bytes = vec![0; usize::try_from(size - offset).unwrap()];
        files.read(index, offset, &mut bytes)?;
        incoming.write(&bytes)?.into_iter().try_for_each(PendingSync::run)?;
    }
    to.stage(incoming)
}

pub(super) fn open_storage(dir: &Path) -> (LogStore, StateMachine) {
    let log_dir = dir.join("log");
    std::fs::create_dir_all(&log_dir).unwrap();
    LogStore::create(&log_dir).unwrap();
    let log = LogStore::open(&log_dir, &LogOptions::default(), &Registry::new()).unwrap();
    let metrics = StateMetrics::register(&Registry::new()).unwrap();
    let (checkpoints, view) = open_checkpoints(&dir.join("state"));
    let published = StateHandle::new(Arc::clone(&view));
    let watches = Watches::new(&view);
    let machine =
        StateMachine::new(published, log.clone(), Arc::new(checkpoints), watches, metrics);
    (log, machine)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn commands_stay_in_the_log_until_they_are_applied() {
    let dir = TempDir::new().unwrap();
    let (mut log, mut machine) = open_storage(dir.path());
    // Three entries fit in one read, so blank entries are inside a read and at its end.
    let log_id = |index| LogId::new_term_index(1, index);
    let entry = |index| {
        let command = plain(&put(&format!("k{index}"), &[b'x'; 300 << 10]));
        Entry { log_id: log_id(index), payload: Payload::Normal(command.into()) }
    };
    let mut written: Vec<Entry> = (0..20).map(entry).collect();
    for index in [0, 2, 5, 6, 19] {
        written[index].payload = Payload::Blank;
    }
    log.blocking_append(written).await.unwrap();
    let queued: Vec<Entry> = log.entries_stream(..).await.try_collect().await.unwrap();
    let unread = Payload::Normal(CommandBatch::UNREAD);
    assert_eq!(queued.iter().filter(|entry| entry.payload == unread).count(), 15);

    machine.apply(stream::iter(queued.into_iter().map(|entry| Ok((entry, None))))).await.unwrap();
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let missing = Entry { log_id: log_id(20), payload: unread };
    let error = machine.apply(stream::iter([Ok((missing, None))])).await.unwrap_err();
    assert!(error.to_string().contains("it is not in the log"), "{error}");
    drop(machine);
    assert_eq!(open_checkpoints(&dir.path().join("state")).1.key_count(), 15);
}
