//! Creates a single-member cluster from the state of another cluster. Shared by restore and
//! recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::storage::RaftLogStorage;
use prometheus::Registry;
use smol_str::SmolStr;

use crate::clock::cluster_clock::wall_clock_ms;
use crate::command::level::LEVEL_LATEST;
use crate::command::op::INTERNAL_KEY_PREFIX;
use crate::command::reply::Reply;
use crate::recovery::error::RecoveryError;
use crate::state::auth::TOKEN_PREFIX;
use crate::state::contents::State;
use crate::state::event::{Change, Changes};
use crate::state::locks::lock_name_of_key;
use crate::storage::checkpoint;
use crate::storage::disk::data_dir::{
    ADDED_MEMBER_ID_MIN, DataDir, IDENTITY_FILE, Identity, LOG_DIR, STATE_DIR,
};
use crate::storage::disk::marker;
use crate::storage::disk::staging_dir::StagingDir;
use crate::storage::log::{LogOptions, LogStore};
use crate::types::id_codec::{LogIdV1, VoteV1};
use crate::types::member::Member;
use crate::types::raft::{Membership, StoredMembership};

/// 2020-01-01T00:00:00Z. Microseconds since then stay exact in JSON (below 2^53) until the year
/// 2305.
const REVISION_EPOCH_MS: u64 = 1_577_836_800_000;
/// 2026-01-01T00:00:00Z. A system clock that shows an earlier time is assumed to be unset.
const CLOCK_MIN_MS: u64 = 1_767_225_600_000;

/// The policy for the API tokens of the old cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenPolicy {
    /// Drop them all.
    Drop,
    /// Keep them. Tokens revoked after this state was saved become valid again.
    Keep,
}

/// Counts of the items that a new cluster keeps or drops from the source state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreCounts {
    /// Number of keys that are kept.
    pub keys: u64,
    /// Number of age lists, all of which are kept.
    pub age_lists: u64,
    /// Number of keys that are dropped because their TTL has passed.
    pub expired_keys: u64,
    /// Number of keys that are dropped with their sessions.
    pub session_keys: u64,
    /// Number of sessions, all of which are dropped.
    pub sessions: u64,
    /// Number of locks and elections, all of which are dropped.
    pub locks: u64,
    /// Number of API tokens that are kept.
    pub kept_tokens: u64,
    /// Number of API tokens that are dropped.
    pub dropped_tokens: u64,
}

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
    pub inventory: RestoreCounts,
    /// Whether the system time is earlier than the time of a previous restore. If so, restoring an
    /// older backup later could repeat revisions.
    pub is_clock_behind: bool,
    /// The directory that holds the previous contents of the data directory.
    pub previous_data: Option<PathBuf>,
}

/// Replaces the contents of `dir` with a new cluster that has `state`, and `member` as its only
/// member. Blocks on disk I/O.
///
/// # Errors
/// Fails if the system clock is not set, or if the disk is full or returns an error. The directory
/// is then unchanged.
pub(crate) async fn create(
    dir: Arc<DataDir>,
    member: Member,
    mut state: State,
    tokens: TokenPolicy,
) -> Result<NewCluster, RecoveryError> {
    let (now_ms, source_revision) = (wall_clock_ms(), state.revision());
    if now_ms < CLOCK_MIN_MS {
        return Err(RecoveryError::ClockNotSet);
    }
    let (revision, is_clock_behind) = first_revision(source_revision, now_ms);
    state.clock_ms = state.clock_ms.max(now_ms);
    let inventory = drop_transient(&mut state, tokens);
    check_free_space(&dir, &state)?;
    let (path, name) = (dir.path().display().to_string(), member.name.clone());
    let written = write_node_files(dir, member, state, revision).await;
    let (cluster_id, previous_data) =
        written.map_err(|source| RecoveryError::Io { path, source })?;
    Ok(NewCluster {
        cluster_id,
        name,
        revision,
        source_revision,
        inventory,
        is_clock_behind,
        previous_data,
    })
}

/// Returns the first revision of a new cluster, and whether the system time is earlier than the
/// time that `source_revision` encodes.
fn first_revision(source_revision: u64, now_ms: u64) -> (u64, bool) {
    let now_us = now_ms.saturating_sub(REVISION_EPOCH_MS) * 1000;
    if now_us > source_revision {
        (now_us, false)
    } else {
        (source_revision + now_us, true)
    }
}

/// Removes everything that the old cluster may have expired or revoked since `state` was current.
fn drop_transient(state: &mut State, tokens: TokenPolicy) -> RestoreCounts {
    let sessions: BTreeSet<u64> = state.sessions_after(0).map(|session| session.id).collect();
    let mut inventory = RestoreCounts {
        age_lists: state.ages.len() as u64,
        sessions: sessions.len() as u64,
        ..RestoreCounts::default()
    };
    let (mut dropped, mut locks) = (Vec::<SmolStr>::new(), BTreeSet::new());
    for (key, record) in &state.keys {
        if let Some(id) = key.strip_prefix(TOKEN_PREFIX) {
            // A token in the layout of an unreleased build decodes without a name, and cannot be
            // used.
            if tokens == TokenPolicy::Keep
                && state.token(id).is_some_and(|token| !token.name.is_empty())
            {
                inventory.kept_tokens += 1;
                continue;
            }
            inventory.dropped_tokens += 1;
        } else if key.starts_with(INTERNAL_KEY_PREFIX) {
            locks.extend(lock_name_of_key(key));
        } else if record.session().is_some() {
            inventory.session_keys += 1;
        } else if record.expires_in_ms(state.clock_ms) == Some(0) {
            inventory.expired_keys += 1;
        } else {
            inventory.keys += 1;
            continue;
        }
        dropped.push(key.clone());
    }
    inventory.locks = locks.len() as u64;
    for key in dropped {
        state.remove(&mut Changes::default(), &key, Change::Deleted);
    }
    // Otherwise, a retry with the same idempotency key would report that the client still has the
    // lock or session.
    for response in state.cached_responses.clone().iter() {
        if sessions.contains(&response.revision())
            || matches!(response.reply(), Ok(Reply::Lock { .. }))
        {
            state.remove_cached_response(response.key());
        }
    }
    inventory
}

/// Checks that the disk has enough free space for `state`.
fn check_free_space(dir: &DataDir, state: &State) -> Result<(), RecoveryError> {
    let path = || dir.path().display().to_string();
    let disk = rustix::fs::statvfs(dir.path()).map_err(|error| RecoveryError::Io {
        path: path(),
        source: error.into(),
    })?;
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    // The checkpoint is somewhat larger than the data, and even an empty log has one segment.
    let needed_bytes =
        state.data_bytes + state.data_bytes / 2 + LogOptions::default().segment_bytes;
    match free_bytes < needed_bytes {
        true => Err(RecoveryError::InsufficientSpace {
            path: path(),
            free_bytes,
            needed_bytes,
        }),
        false => Ok(()),
    }
}

/// Writes the node's files. Returns the cluster ID and the location of the previous data.
async fn write_node_files(
    dir: Arc<DataDir>,
    member: Member,
    mut state: State,
    revision: u64,
) -> io::Result<(u128, Option<PathBuf>)> {
    let (node_id, member) = (
        ADDED_MEMBER_ID_MIN + revision,
        Member {
            level: LEVEL_LATEST,
            ..member
        },
    );
    let last = LogIdV1 {
        term: state.last_applied.map_or(0, |id| LogIdV1::from(id).term),
        index: revision,
    };
    let members = BTreeMap::from([(node_id, member.clone())]);
    let membership =
        Membership::new(vec![BTreeSet::from([node_id])], members).map_err(io::Error::other)?;
    state.last_applied = Some(last.into());
    state.membership = Arc::new(StoredMembership::new(Some(last.into()), membership));

    let staging = StagingDir::create(dir)?;
    write_log(
        &staging.path().join(LOG_DIR),
        VoteV1 {
            term: last.term,
            node_id,
            committed: false,
        },
    )
    .await?;
    let state_dir = staging.path().join(STATE_DIR);
    std::fs::create_dir(&state_dir)?;
    checkpoint::write_initial(&state_dir, &state)?;
    // Cluster ID 0 means "no cluster".
    let cluster_id = rand::random::<u128>().max(1);
    let identity = Identity {
        cluster_id,
        node_id,
        name: member.name.clone(),
        initial_members: vec![(node_id, member)],
        pending_members: Vec::new(),
        feature_level: LEVEL_LATEST,
    };
    marker::write_atomically(
        &staging.path().join(IDENTITY_FILE),
        identity.to_json().as_bytes(),
    )?;
    Ok((cluster_id, staging.commit()?))
}

/// Writes an empty log. The saved vote keeps the first leader's term above the term of the last
/// applied entry.
async fn write_log(dir: &Path, vote: VoteV1) -> io::Result<()> {
    std::fs::create_dir(dir)?;
    LogStore::create(dir)?;
    let mut log = LogStore::open(dir, &LogOptions::default(), &Registry::new())?;
    log.save_vote(&vote.into()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_revision_exceeds_all_earlier_clusters() {
        let now_ms = CLOCK_MIN_MS;
        let (first, _) = first_revision(500, now_ms);
        // The first restored cluster has written 900,000 entries a second for ten seconds.
        let reached = first + 9_000_000;
        for source in [0, 500, first, reached] {
            let (second, is_clock_behind) = first_revision(source, now_ms + 10_000);
            assert!(
                second > reached && second < 1 << 53 && !is_clock_behind,
                "{source}: {second}"
            );
        }
        let (after_clock_error, is_clock_behind) = first_revision(reached, now_ms);
        assert!(after_clock_error > reached + 1_000_000_000_000 && is_clock_behind);
    }
}
