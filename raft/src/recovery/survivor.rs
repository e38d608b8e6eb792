//! Turns a stopped node of a cluster that has lost its quorum into a single-member cluster.
//!
//! All of the node's log entries are kept, even those that it does not know to be committed. Such
//! an entry may have been acknowledged, and if it was not, no client received a definite failure
//! for it. Acknowledged writes after the end of this node's log are lost.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hearthdb_state::command::DecodedCommand;
use hearthdb_state::command::key::{INTERNAL_KEY_PREFIX, Key};
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::command::op::{Op, Txn, TxnOp};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::Changes;
use hearthdb_state::state::index_trees::IndexTrees;
use hearthdb_state::state::record::Record;
use hearthdb_state::state::value_reads::ReadMode;
use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{Entry, LogId};
use hearthdb_state::value_log::ValueRef;
use hearthdb_state::value_log::builder::ValueImporter;
use hearthdb_storage::disk::data_dir::{DataDir, Identity, QUARANTINE_FILE, read_identity};
use hearthdb_storage::disk::staging_dir;
use hearthdb_storage::log::lost_entries::LostEntries;
use hearthdb_storage::quarantine;
use openraft::storage::RaftLogStorage;

use crate::consensus::state_machine::{DecodedEntry, apply_entry};
use crate::membership::cluster_id::ClusterOrigin;
use crate::recovery::error::RecoveryError;
use crate::recovery::new_cluster::{NewCluster, StagedCluster};
use crate::recovery::selection::{RestorePolicy, TokenPolicy};
use crate::store::errors::OpenError;
use crate::store::startup::storage;

/// A summary of a stopped node's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurvivingState {
    /// The node name.
    pub name: String,
    /// The cluster ID.
    pub cluster_id: u128,
    /// The names of the voters known to the node, including itself.
    pub voters: Vec<String>,
    /// Whether the node is the only voter, and serves as soon as it starts. Below [`LEVEL_OLDEST`], it
    /// would wait for its learners too.
    pub is_sole_voter: bool,
    /// Index of the last log entry.
    pub last_log_index: u64,
    /// Term of the last log entry. A higher term means newer data, regardless of the index.
    pub last_log_term: u64,
    /// Highest log index that the node knows to be committed.
    pub committed_index: u64,
    /// The cluster clock at the last write, in milliseconds since the Unix epoch, or 0 if there was
    /// none.
    pub clock_ms: u64,
    /// Number of keys after applying all log entries.
    pub keys: u64,
    /// Size of the data, in bytes.
    pub data_bytes: u64,
}

/// A stopped node whose data has been read. Holds the lock on its data directory.
pub struct SurvivingNode {
    /// A summary of the node's data.
    pub summary: SurvivingState,
    /// The keys whose values are unreadable, and which [`SurvivingNode::recover`] leaves out.
    pub damaged_keys: BTreeSet<Key>,
    /// The other keys that a transaction in the log may have written or deleted, depending on an
    /// unreadable value. They may differ from what was acknowledged.
    pub uncertain_keys: BTreeSet<Key>,
    /// Whether a value file is missing or has a corrupt index, so that the node cannot start alone.
    pub has_damaged_files: bool,
    /// The entries that the damaged log lacks. They may include acknowledged writes.
    pub lost_entries: Option<LostEntries>,
    dir: Arc<DataDir>,
    identity: Identity,
    state: State,
}

impl SurvivingNode {
    /// Reads the data of the stopped node in `data_dir`. Changes nothing that a normal start would
    /// not change.
    ///
    /// # Errors
    /// Returns [`RecoveryError`] if, for example, the node is running or quarantined, or its key
    /// index is corrupt.
    pub fn inspect(data_dir: &Path) -> BoxFuture<'_, Result<Self, RecoveryError>> {
        Box::pin(async move {
            staging_dir::recover_interrupted_replacement(data_dir)?;
            let no_node =
                || RecoveryError::IdentityMissing { path: data_dir.display().to_string() };
            let identity = read_identity(data_dir)?.ok_or_else(no_node)?;
            let (dir, identity) = DataDir::open(data_dir, &identity.name)?;
            let (dir, identity) = (Arc::new(dir), identity.ok_or_else(no_node)?);
            let marker = quarantine::read_marker(&data_dir.join(QUARANTINE_FILE));
            if let Some(cause @ quarantine::Divergence::State { .. }) =
                marker.map_err(RecoveryError::io_in(data_dir))?
            {
                let path = data_dir.display().to_string();
                return Err(RecoveryError::Quarantined { path, cause });
            }
            let Some((mut log, view, has_damaged_files)) =
                storage::open_for_recovery(dir.path()).await?
            else {
                let path = data_dir.display().to_string();
                return Err(RecoveryError::Discarded { path });
            };

            let log_state = log.get_log_state().await.map_err(OpenError::Storage)?;
            let committed = log.read_committed().await.map_err(OpenError::Storage)?;
            let mut state = State::from_checkpointed(&view);
            let end = log_state.last_log_id.map_or(0, |id| id.index + 1);
            let mut replay = Replay::default();
            while let start = state.last_applied.map_or(0, |id| id.index + 1)
                && start < end
            {
                let entries = log.read_piece(start, end);
                for entry in entries.map_err(OpenError::Storage)? {
                    replay.apply(&mut state, entry).map_err(OpenError::Corrupt)?;
                }
            }
            let damaged_keys = replay.omit_damaged_keys(&mut state);
            let uncertain_keys = &replay.uncertain_keys - &damaged_keys;
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let membership = state.membership.membership();
            let names = membership.voter_ids().filter_map(|id| membership.get_node(&id));
            let awaits_members = state.feature_level() < LEVEL_OLDEST
                && membership.nodes().any(|(id, it)| *id != identity.node_id && !it.reserved);
            let summary = SurvivingState {
                name: identity.name.clone(),
                cluster_id: identity.cluster_id,
                voters: names.map(|member| member.name.clone()).collect(),
                is_sole_voter: !awaits_members
                    && *membership.get_joint_config() == [BTreeSet::from([identity.node_id])],
                last_log_index: state.applied_index(),
                last_log_term: state.last_applied.map_or(0, |id| LogIdV1::from(id).term),
                committed_index: index(committed.max(view.last_applied)),
                clock_ms: state.wall_clock().time_ms(state.clock_ms),
                keys: (state.keys.len() - state.scan_prefix(INTERNAL_KEY_PREFIX).count()) as u64,
                data_bytes: state.data_bytes,
            };
            Ok(Self {
                summary,
                damaged_keys,
                uncertain_keys,
                has_damaged_files,
                lost_entries: log.lost_entries(),
                dir,
                identity,
                state,
            })
        })
    }

    /// Makes the node the only member of a new cluster. Its previous data is kept in
    /// [`NewCluster::previous_data`]. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns [`RecoveryError`] if, for example, there is not enough free space.
    pub fn recover(
        self,
        tokens: TokenPolicy,
    ) -> BoxFuture<'static, Result<NewCluster, RecoveryError>> {
        Box::pin(async move {
            let Self { dir, identity, mut state, .. } = self;
            let member = state
                .membership
                .membership()
                .get_node(&identity.node_id)
                .cloned()
                .unwrap_or_default();
            let items = state.keys.len() + state.ages.len() + state.cached_responses.len();
            let mut staged =
                StagedCluster::create(Arc::clone(&dir), state.data_bytes, items as u64)?;
            import_values(&mut state, &mut staged.importer)
                .map_err(RecoveryError::io_in(dir.path()))?;
            let member = Member::new(identity.name, member.peer);
            let policy = RestorePolicy::for_recovery(tokens);
            staged.commit(member, ClusterOrigin::Operator, state, policy).await
        })
    }
}

/// Applies log entries whose deciding values may be unreadable. Zeros stand in for such a value,
/// because skipping the command would change all later revisions.
#[derive(Default)]
struct Replay {
    /// The key and the digest of each run of zeros.
    substitutes: BTreeSet<(Key, u64)>,
    /// The keys that any branch of a transaction with a substitute can write.
    uncertain_keys: BTreeSet<Key>,
}

impl Replay {
    fn apply(&mut self, state: &mut State, entry: Entry) -> io::Result<()> {
        // There are no watchers and no clients, so events and returned values are not needed.
        let mut changes = Changes::default();
        changes.reads.mode = ReadMode::Deferred;
        let entry = DecodedEntry::new(entry);
        for command in entry.commands() {
            if self.substitute(state, command, &mut changes)
                && let Op::Txn(txn) = &command.op
            {
                self.add_written_keys(state, txn);
            }
        }
        apply_entry(state, entry, &mut changes, tokio::time::Instant::now()).map(drop)
    }

    /// Provides zeros for the unreadable values that decide `command`. Returns whether it depends on
    /// any, including those that an earlier command has stored.
    fn substitute(
        &mut self,
        state: &State,
        command: &DecodedCommand,
        changes: &mut Changes,
    ) -> bool {
        let mut has_substitute = false;
        for record in state.deciding_values(&command.deciding_ranges()) {
            let Some(value) = record.stored_value() else {
                continue;
            };
            let key = Key::from(record.key());
            has_substitute |= self.substitutes.contains(&(key.clone(), value.digest));
            if record.read_blocking().is_err() {
                let zeros = vec![0; record.value_bytes()];
                let digest = ValueRef::new(0, &zeros).digest;
                self.substitutes.insert((key, digest));
                changes.reads.prefetched.insert(value.address, zeros.into());
                has_substitute = true;
            }
        }
        changes.reads.trusts_digests |= has_substitute;
        has_substitute
    }

    fn add_written_keys(&mut self, state: &State, txn: &Txn) {
        for op in txn.then.iter().chain(&txn.or_else) {
            match op {
                TxnOp::Put { key, .. }
                | TxnOp::PutKeepingExpiry { key, .. }
                | TxnOp::Set { key, .. }
                | TxnOp::Add { key, .. }
                | TxnOp::Delete { key } => drop(self.uncertain_keys.insert(key.clone())),
                TxnOp::DeleteRange { range, .. } => {
                    let keys = state.client_keys(range).map(|record| Key::from(record.key()));
                    self.uncertain_keys.extend(keys);
                }
                TxnOp::Txn(txn) => self.add_written_keys(state, txn),
                TxnOp::Get { .. } | TxnOp::Range(_) => {}
            }
        }
    }

    /// Removes every trace of unreadable values and of their substitutes, and returns their keys.
    fn omit_damaged_keys(&self, state: &mut State) -> BTreeSet<Key> {
        let is_damaged = |record: &&Record| {
            record.stored_value().is_some_and(|value| {
                self.substitutes.contains(&(record.key().into(), value.digest))
                    || state.pin_record(record).read_uncached().is_err()
            })
        };
        let damaged = state.keys.iter().filter(is_damaged);
        let damaged: Vec<Key> = damaged.map(|record| record.key().into()).collect();
        state.omit(&damaged);
        if !self.substitutes.is_empty() {
            state.remove_cached_responses();
        }
        damaged.into_iter().collect()
    }
}

/// Copies the live values of `state` to `importer`, and points its records at the copies. The
/// history is left behind.
fn import_values(state: &mut State, importer: &mut ValueImporter) -> io::Result<()> {
    // The trees would keep the old records in memory. The new cluster builds them when it starts.
    state.index_trees = IndexTrees::default();
    let keys: Vec<Key> = state.keys.iter().map(|record| record.key().into()).collect();
    for key in keys {
        let Some(old) = state.pin(&key) else {
            continue;
        };
        let value = old.read_uncached()?;
        // The state hash depends on whether the value is inline.
        let bytes_max = old.inline_value().map_or(0, <[u8]>::len);
        let record = Record::import(&key, old.metadata(), &value, bytes_max, importer)?;
        state.keys.insert(&record.with_terms(old.encoded_terms()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use hearthdb_state::command::level::LEVEL_LATEST;
    use hearthdb_state::command::op::Attachment;
    use hearthdb_state::state::record::ValueV1;
    use tempfile::TempDir;

    use super::*;
    use crate::testing::fixtures::{apply_next, plain, put, set_level, txn_of};

    #[test]
    fn replay_refuses_the_duplicate_of_a_lost_value() {
        let (mut state, mut replay) = (State::default(), Replay::default());
        let row = format!(r#"{{"a":1}}{:600}"#, "").into_bytes();
        set_level(&mut state, LEVEL_LATEST);
        apply_next(&mut state, Op::CreateIndex { name: "t/:unique:a".into() });
        apply_next(&mut state, put("t/lost", &row));
        let old = state.get("t/lost").unwrap().clone();
        let lost =
            Record::new(old.key(), &old.metadata(), ValueV1::Stored(ValueRef::new(1 << 40, &row)));
        state.keys.insert(&lost.with_terms(old.encoded_terms()));

        let (key, session) = ("t/lost".into(), Attachment::Detached);
        let touch = txn_of([TxnOp::Set { key, value: None, session, return_previous: false }]);
        for op in [&touch, &touch, &put("t/duplicate", &row)] {
            let log_id = LogId::new_term_index(1, state.applied_index() + 1);
            let payload = openraft::EntryPayload::Normal(plain(op).into());
            replay.apply(&mut state, Entry { log_id, payload }).unwrap();
        }
        assert_eq!(state.get("t/lost").unwrap().version(), 3);
        assert_eq!(replay.omit_damaged_keys(&mut state), BTreeSet::from(["t/lost".into()]));
        assert_eq!((state.count_prefix("t/"), state.index_trees), (0, IndexTrees::default()));
    }

    async fn create_node(dir: &Path) -> NewCluster {
        let data_dir = Arc::new(DataDir::open(dir, "n1").unwrap().0);
        let staged = StagedCluster::create(data_dir, 0, 0).unwrap();
        let member = Member::new("n1", "h:1");
        let policy = RestorePolicy::for_recovery(TokenPolicy::Drop);
        staged.commit(member, ClusterOrigin::Operator, State::default(), policy).await.unwrap()
    }

    /// Rerunning a recovery script must not create yet another cluster, which would exclude nodes
    /// that have joined since.
    #[tokio::test]
    async fn recovered_node_is_sole_voter() {
        let dir = TempDir::new().unwrap();
        let created = create_node(dir.path()).await;
        let survivor = SurvivingNode::inspect(dir.path()).await.unwrap();
        let SurvivingState { cluster_id, voters, is_sole_voter, .. } = &survivor.summary;
        assert_eq!((*cluster_id, voters.as_slice()), (created.cluster_id, &["n1".to_owned()][..]));
        assert!(is_sole_voter);
    }

    #[tokio::test]
    async fn refuses_quarantined_node() {
        let dir = TempDir::new().unwrap();
        create_node(dir.path()).await;
        let cause = quarantine::Divergence::State { index: 7, local_hash: 1, majority_hash: 2 };
        quarantine::write_marker(&dir.path().join(QUARANTINE_FILE), cause).unwrap();
        let error = SurvivingNode::inspect(dir.path()).await.err().unwrap();
        assert_matches!(error, RecoveryError::Quarantined { .. }, "{error}");
    }
}
