//! Creates a single-member cluster from the state of another cluster. Shared by restore and
//! recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearthdb_io::fs;
use hearthdb_io::sys::free_disk_bytes;
use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::History;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{Membership, StoredMembership};
use hearthdb_state::value_log::ValueDirectory;
use hearthdb_state::value_log::builder::ValueImporter;
use hearthdb_storage::checkpoint;
use hearthdb_storage::disk::data_dir::{
    ADDED_MEMBER_ID_MIN, BOOT_CLOCK_FILE, CLOCK_FILE, DataDir, IDENTITY_FILE, Identity, LOG_DIR,
    STATE_DIR,
};
use hearthdb_storage::disk::marker;
use hearthdb_storage::disk::staging_dir::StagingDir;
use hearthdb_storage::log::{LogOptions, LogStore};
use openraft::storage::RaftLogStorage;
use prometheus::Registry;

use crate::clock::anchor::ClockAnchor;
use crate::clock::cluster_clock::{BootTime, wall_clock_ms};
use crate::membership::cluster_id::{self, ClusterOrigin};
use crate::recovery::error::RecoveryError;
use crate::recovery::selection::{self, RestoreCounts, RestorePolicy, RevisionPolicy};
use crate::store::startup::storage::INSPECTION_CACHE_BYTES;

/// 2020-01-01T00:00:00Z. Microseconds since then stay exact in JSON (below 2^53) until the year
/// 2305.
const INDEX_EPOCH_MS: u64 = 1_577_836_800_000;
/// Lua's cjson prints numbers with 14 digits, so its users would round a revision from here on.
const REVISION_LIMIT: u64 = 100_000_000_000_000;
/// At this rate, the revisions since [`CLOCK_MIN_MS`] stay below [`REVISION_LIMIT`] until 2057.
const REVISIONS_PER_MS: u64 = 100;
/// 2026-01-01T00:00:00Z. A system clock that shows an earlier time is assumed to be unset.
const CLOCK_MIN_MS: u64 = 1_767_225_600_000;
/// Estimated disk space for the metadata of a key, age list or cached response.
const ITEM_OVERHEAD_BYTES: u64 = 128;

/// The result of a restore or recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// The ID of the new cluster.
    pub cluster_id: u128,
    /// The name of the only member.
    pub name: String,
    /// The first revision of the new cluster.
    pub revision: u64,
    /// The last revision of the source state.
    pub source_revision: u64,
    /// Counts of the kept and dropped items.
    pub counts: RestoreCounts,
    /// Whether the system time is earlier than the time of a previous restore. If so, restoring an
    /// older backup later could repeat revisions.
    pub is_clock_behind: bool,
    /// The directory that holds the previous contents of the data directory.
    pub previous_data: Option<PathBuf>,
}

/// A new cluster whose values are being written to a staging directory. Dropping it leaves the
/// node's data unchanged.
pub(crate) struct StagedCluster {
    /// Destination for the values of the state that is passed to [`StagedCluster::commit`].
    pub(super) importer: ValueImporter,
    /// Declared after `importer`, so that writing stops before the files are removed.
    staging: StagingDir,
    data_dir: PathBuf,
}

impl StagedCluster {
    /// Creates the staging directory for a state of `data_bytes` in `items` keys, age lists and
    /// cached responses.
    ///
    /// # Errors
    /// Fails if the system clock is not set, or if the disk is too small or returns an error.
    pub(crate) fn create(
        dir: Arc<DataDir>,
        data_bytes: u64,
        items: u64,
    ) -> Result<Self, RecoveryError> {
        let data_dir = dir.path().to_owned();
        let io_error = RecoveryError::io_in(&data_dir);
        // This comes first, because it frees the space of an interrupted attempt.
        let staging = StagingDir::create(dir).map_err(io_error)?;
        now_ms()?;
        check_free_space(&data_dir, data_bytes, items)?;
        let state_dir = staging.path().join(STATE_DIR);
        fs::create_dir(&state_dir).map_err(io_error)?;
        let values = ValueDirectory::new(&state_dir, INSPECTION_CACHE_BYTES).map_err(io_error)?;
        Ok(Self { importer: ValueImporter::new(&values), staging, data_dir: data_dir.clone() })
    }

    /// Replaces the contents of the data directory with a new cluster that has what `policy`
    /// keeps of `state`, and `member` as its only member. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the system clock is not set, or if the disk is full or returns an error. The
    /// directory is then unchanged.
    pub(crate) async fn commit(
        mut self,
        member: Member,
        origin: ClusterOrigin,
        mut state: State,
        policy: RestorePolicy,
    ) -> Result<NewCluster, RecoveryError> {
        let io_error = RecoveryError::io_in(&self.data_dir);
        let (now_ms, source_revision) = (now_ms()?, state.revision());
        let Start { revision, index, is_clock_behind } =
            Start::after(source_revision, state.applied_index(), now_ms);
        // The first revision has no changes, so a watch can start at it.
        let (compacted_revision, revision, is_clock_behind) = match policy.revisions {
            RevisionPolicy::Bump => (revision.saturating_sub(1), revision, is_clock_behind),
            // A session is identified by its created revision, which must not be given out again.
            RevisionPolicy::Keep => {
                let created = state.sessions_after(0).map(|session| session.created_revision);
                (source_revision, created.fold(source_revision + 1, u64::max), false)
            }
        };
        // The deadlines in the state keep their wall times.
        state.clock_ms = state.clock_ms.max(state.wall_clock().clock_ms(now_ms));
        // Writing the files takes time, during which the cluster clock must run.
        let anchors = [
            ClockAnchor { clock_ms: state.clock_ms, wall_ms: now_ms },
            BootTime::now().anchor(state.clock_ms),
        ];
        let counts = selection::apply(policy, &mut state, &mut self.importer).map_err(io_error)?;
        let log = self.importer.finish().map_err(io_error)?;
        state.history = History::open(log, compacted_revision, Vec::new());
        state.revision = revision;
        let name = member.name.clone();
        let written = write_node_files(self.staging, member, origin, state, index, anchors).await;
        let (cluster_id, previous_data) = written.map_err(io_error)?;
        Ok(NewCluster {
            cluster_id,
            name,
            revision,
            source_revision,
            counts,
            is_clock_behind,
            previous_data,
        })
    }
}

/// Returns the system time in milliseconds since the Unix epoch, unless the clock is not set.
fn now_ms() -> Result<u64, RecoveryError> {
    Some(wall_clock_ms()).filter(|now_ms| *now_ms >= CLOCK_MIN_MS).ok_or(RecoveryError::ClockNotSet)
}

/// The first revision and log index of a new cluster. Member IDs derive from log indexes, so those
/// must not repeat either.
struct Start {
    revision: u64,
    index: u64,
    /// Whether the system time is earlier than the time that the source's numbers encode.
    is_clock_behind: bool,
}

impl Start {
    fn after(source_revision: u64, source_index: u64, now_ms: u64) -> Self {
        let above = |source, now| if now > source { (now, false) } else { (source + now, true) };
        let now_us = now_ms.saturating_sub(INDEX_EPOCH_MS) * 1000;
        let (index, is_index_ahead) = above(source_revision.max(source_index), now_us);
        // Up to 0.3.0, a restore started the revisions at the log index. They must keep ascending.
        let (revision, is_revision_ahead) = match source_revision {
            REVISION_LIMIT.. => (index, false),
            _ => above(source_revision, now_ms.saturating_sub(CLOCK_MIN_MS) * REVISIONS_PER_MS),
        };
        Self { revision, index, is_clock_behind: is_index_ahead || is_revision_ahead }
    }
}

/// Checks that the disk has enough free space for a state of `data_bytes` in `items` items.
fn check_free_space(dir: &Path, data_bytes: u64, items: u64) -> Result<(), RecoveryError> {
    let free_bytes = free_disk_bytes(dir).map_err(RecoveryError::io_in(dir))?;
    // The files are somewhat larger than the data, and even an empty log has one segment. The
    // arithmetic saturates, because the header of a backup has not been verified yet.
    let needed_bytes = data_bytes
        .saturating_add(data_bytes / 8 + LogOptions::default().segment_bytes)
        .saturating_add(items.saturating_mul(ITEM_OVERHEAD_BYTES));
    if free_bytes < needed_bytes {
        Err(RecoveryError::InsufficientSpace {
            path: dir.display().to_string(),
            free_bytes,
            needed_bytes,
        })
    } else {
        Ok(())
    }
}

/// Writes the node's files. Returns the cluster ID and the location of the previous data.
async fn write_node_files(
    staging: StagingDir,
    member: Member,
    origin: ClusterOrigin,
    mut state: State,
    index: u64,
    [anchor, boot_anchor]: [ClockAnchor; 2],
) -> io::Result<(u128, Option<PathBuf>)> {
    let (node_id, member) = (ADDED_MEMBER_ID_MIN + index, Member { level: LEVEL_LATEST, ..member });
    let last = LogIdV1 { term: state.last_applied.map_or(0, |id| LogIdV1::from(id).term), index };
    let members = BTreeMap::from([(node_id, member.clone())]);
    let membership =
        Membership::new(vec![BTreeSet::from([node_id])], members).map_err(io::Error::other)?;
    state.last_applied = Some(last.into());
    state.membership = Arc::new(StoredMembership::new(Some(last.into()), membership));

    write_log(&staging.path().join(LOG_DIR), VoteV1 { term: last.term, node_id, committed: false })
        .await?;
    let cluster_id = cluster_id::generate(origin);
    checkpoint::write_initial(&staging.path().join(STATE_DIR), &state, Some(cluster_id))?;
    boot_anchor.write_for_boot(&staging.path().join(BOOT_CLOCK_FILE))?;
    // The machine may restart before the node does.
    anchor.write(&staging.path().join(CLOCK_FILE))?;
    let identity = Identity {
        cluster_id,
        node_id,
        name: member.name.clone(),
        initial_members: vec![(node_id, member)],
        pending_members: Vec::new(),
        feature_level: LEVEL_LATEST,
    };
    marker::write_atomically(&staging.path().join(IDENTITY_FILE), identity.to_json().as_bytes())?;
    Ok((cluster_id, staging.commit()?))
}

/// Writes an empty log. The saved vote keeps the first leader's term above the term of the last
/// applied entry.
async fn write_log(dir: &Path, vote: VoteV1) -> io::Result<()> {
    fs::create_dir(dir)?;
    LogStore::create(dir)?;
    let mut log = LogStore::open(dir, &LogOptions::default(), &Registry::new())?;
    log.save_vote(&vote.into()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;

    #[test]
    fn start_exceeds_all_earlier_clusters() {
        for now_ms in [1, 30].map(|years| CLOCK_MIN_MS + years * YEAR_MS) {
            let first = Start::after(500, 600, now_ms);
            // The first restored cluster has written 90,000 revisions a second for ten seconds.
            let reached = (first.revision + 900_000, first.index + 900_000);
            for (revision, index) in [(0, 0), (500, 600), (first.revision, first.index), reached] {
                let second = Start::after(revision, index, now_ms + 10_000);
                assert!((reached.0 + 1..REVISION_LIMIT).contains(&second.revision), "{revision}");
                assert!(second.index > reached.1 && !second.is_clock_behind, "{revision}");
            }
            let early = Start::after(reached.0, reached.1, now_ms);
            assert!(early.revision > reached.0 + 1_000_000_000_000 && early.is_clock_behind);
        }
    }

    #[test]
    fn cluster_that_0_3_0_restored_continues_in_microseconds() {
        let now_ms = CLOCK_MIN_MS + YEAR_MS;
        let restored = (now_ms - INDEX_EPOCH_MS) * 1000;
        let next = Start::after(restored, restored, now_ms + 1);
        assert_eq!((next.revision, next.is_clock_behind), (restored + 1000, false));
    }
}
