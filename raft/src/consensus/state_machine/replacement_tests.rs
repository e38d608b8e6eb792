//! The replacement of a state that does not fit in memory twice.

use std::ops::RangeInclusive;

use hearthdb_state::types::raft::LogId;
use hearthdb_storage::checkpoint::incoming::StagedCheckpoint;
use hearthdb_storage::spare::SpareFiles;
use openraft::RaftSnapshotBuilder;
use openraft::storage::{RaftLogStorageExt, RaftStateMachine};
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};

use super::replacement::Replacer;
use super::storage_tests::{open_storage, stage};
use super::*;
use crate::testing::fixtures::{plain, put};

struct Node {
    machine: StateMachine,
    dir: TempDir,
}

impl Node {
    /// Returns a node whose values consist of `byte`, with a checkpoint at its last entry.
    async fn with_checkpoint(last_index: u64, byte: u8) -> Self {
        let dir = TempDir::new().unwrap();
        let mut node = Self { machine: open_storage(dir.path()).1, dir };
        node.commit(0..=last_index, byte).await;
        node.machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        node
    }

    async fn commit(&mut self, indexes: RangeInclusive<u64>, byte: u8) {
        let entries = Vec::from_iter(indexes.map(|index| {
            let command = plain(&put(&format!("k{index}"), &[byte; 2000])).with_clock(index);
            let payload = EntryPayload::Normal(command.into());
            Entry { log_id: LogId::new_term_index(1, index), payload }
        }));
        self.machine.log.blocking_append(entries.clone()).await.unwrap();
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        self.machine.apply(futures_util::stream::iter(entries)).await.unwrap();
    }

    fn stage_from(&self, source: &Self) -> StagedCheckpoint {
        stage(source.machine.checkpoints.pin(), &self.machine.checkpoints).unwrap()
    }

    fn replacer(&self) -> Arc<Replacer> {
        Arc::new(Replacer {
            live: self.machine.handle.clone(),
            log: self.machine.log.clone(),
            checkpoints: Arc::clone(&self.machine.checkpoints),
            watches: Arc::clone(&self.machine.watches),
            spares: SpareFiles::new(self.dir.path()),
            second_state_bytes_max: 0,
            scrub_request: Arc::default(),
            failure: watch::Sender::new(None),
            turn: Default::default(),
            snapshot_offered: Default::default(),
        })
    }

    /// Swaps in `staged`, and commits entries 7 to 9 while the state is unloaded.
    async fn swap(&mut self, staged: StagedCheckpoint) -> io::Result<()> {
        let replacer = self.replacer();
        let ((loaded, is_loaded), (resume, may_resume)) = (oneshot::channel(), oneshot::channel());
        let swapper = Arc::clone(&replacer);
        let install = async move |received| {
            loaded.send(()).unwrap();
            may_resume.await.unwrap();
            swapper.swap(received).await
        };
        let meanwhile = async {
            is_loaded.await.unwrap();
            assert!(self.machine.handle.view().is_none());
            let unloaded = self.machine.handle.summary().unwrap();
            self.commit(7..=9, 1).await;
            // A skipped index with the old hash would look like a divergence.
            assert_eq!(
                (unloaded.applied_index, self.machine.handle.summary()),
                (6, Some(unloaded))
            );
            assert!(self.machine.handle.freeze().unwrap().is_none());
            resume.send(()).unwrap();
        };
        tokio::join!(replacer.replace(staged, install), meanwhile).0
    }

    /// Checks the state, and that a checkpoint of it opens.
    async fn assert_has_all_entries(mut self) {
        self.machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        let live = self.machine.handle.view().unwrap();
        drop(self.machine);
        for view in [live, open_storage(self.dir.path()).1.handle.view().unwrap()] {
            for index in 0..=9 {
                let record = view.pin(format!("k{index}").as_bytes()).unwrap();
                assert_eq!(record.read_uncached().unwrap()[..], [1; 2000]);
            }
        }
    }
}

#[tokio::test]
async fn skipped_entries_are_replayed_on_the_new_state() {
    let mut node = Node::with_checkpoint(2, 1).await;
    node.commit(3..=6, 1).await;
    let staged = node.stage_from(&Node::with_checkpoint(4, 1).await);
    node.swap(staged).await.unwrap();
    assert_eq!(node.machine.checkpoints.last_position().index(), 4);
    node.assert_has_all_entries().await;
}

#[tokio::test]
async fn failure_returns_to_the_own_files() {
    let mut node = Node::with_checkpoint(2, 1).await;
    node.commit(3..=6, 1).await;
    let staged = node.stage_from(&Node::with_checkpoint(4, 2).await);
    let error = node.swap(staged).await.unwrap_err();
    assert!(error.to_string().contains("differs"), "{error}");
    assert_eq!(node.machine.checkpoints.last_position().index(), 2);
    node.assert_has_all_entries().await;
}

#[tokio::test]
async fn repair_that_waits_for_purged_entries_gives_way_to_a_snapshot() {
    let node = Node::with_checkpoint(2, 1).await;
    let source = Node::with_checkpoint(4, 1).await;
    let replacer = node.replacer();
    let swapper = Arc::clone(&replacer);
    let repair = replacer.replace(node.stage_from(&source), move |received| swapper.swap(received));
    // The leader repeats its offer. These end long before the repair would give up by itself.
    let offers = async {
        for _ in 0..3000 {
            replacer.snapshot_offered.notify_waiters();
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    let error = tokio::select! {
        result = repair => result.unwrap_err(),
        () = offers => panic!("the repair has kept its checkpoint"),
    };
    assert!(error.to_string().contains("behind"), "{error}");
    assert_eq!(node.machine.handle.view().unwrap().applied_index(), 2);
    assert_eq!(node.stage_from(&source).index(), 4);
}
