//! Restores another store's snapshot as a single-member cluster.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use hearthdb_model::keys::{QUEUE_PREFIX, RELEASES_KEY, SCHEDULE_PREFIX};
use hearthdb_state::command::accounts::Accounts;
use hearthdb_state::command::check::check_restored_entry;
use hearthdb_state::command::key::Key;
use hearthdb_state::command::op::{IMPORT_REVISION_MAX, SESSION_TTL_MS_MAX, is_valid_session_id};
use hearthdb_state::command::query::KeyValue;
use hearthdb_state::state::auth::ACCOUNTS_KEY;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::record::{Metadata, Record, inline_bytes_max};
use hearthdb_state::state::sessions::{encode_session, session_expiry};
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::DataDir;

use crate::membership::cluster_id::ClusterOrigin;
use crate::recovery::error::RecoveryError;
use crate::recovery::new_cluster::{NewCluster, StagedCluster};
use crate::recovery::restore::{check_empty, remove_empty_store};
use crate::recovery::selection::RestorePolicy;

/// The contents of another store, other than its keys.
#[derive(Debug)]
pub struct ForeignState {
    /// The store's revision. No key may have a later one.
    pub revision: u64,
    /// The TTL of each session in milliseconds, by ID. The keys of other sessions are detached.
    pub sessions: BTreeMap<u64, u64>,
    /// The users and roles. They are ignored if their revision is 0.
    pub accounts: Accounts,
}

/// Passes every key to a function, each once, and returns the first error.
type KeySource<'a> = dyn FnMut(&mut dyn FnMut(KeyValue) -> io::Result<()>) -> io::Result<()> + 'a;

impl ForeignState {
    /// Checks that Hearth can store this state and its keys. Returns the number of keys, and their
    /// size with the values in bytes. Blocks on I/O.
    ///
    /// # Errors
    /// Returns [`RecoveryError::Foreign`] with the first item that is invalid or exceeds a limit.
    pub fn check(&self, read_keys: &mut KeySource<'_>) -> Result<(u64, u64), RecoveryError> {
        internal_keys(self)?;
        let (mut keys, mut data_bytes) = (0, 0);
        let checked = read_keys(&mut |entry| {
            keys += 1;
            data_bytes += (entry.key.len() + entry.value.len()) as u64;
            check_restored_entry(&entry).map_err(|error| {
                let key = entry.key[..entry.key.len().min(100)].escape_ascii();
                io::Error::other(format!(
                    "Hearth cannot store \"{key}\" ({error}). Delete it first"
                ))
            })
        });
        checked.map(|()| (keys, data_bytes)).map_err(RecoveryError::Foreign)
    }
}

/// Creates a new cluster in `data_dir`, with `member` as its only member. Calls `read_keys` twice,
/// and blocks on I/O.
///
/// Only a snapshot with the keys of a Hearth application has queues and web sessions. Any other is
/// copied exactly, whatever `policy` says about those.
///
/// # Errors
/// Like [`restore`](crate::restore). Invalid input is found before anything is changed.
pub async fn restore_foreign(
    source: ForeignState,
    read_keys: &mut KeySource<'_>,
    data_dir: &Path,
    member: Member,
    origin: ClusterOrigin,
    mut policy: RestorePolicy,
) -> Result<NewCluster, RecoveryError> {
    check_empty(data_dir)?;
    let ((keys, data_bytes), internal) = (source.check(read_keys)?, internal_keys(&source)?);

    let dir = Arc::new(DataDir::open(data_dir, &member.name)?.0);
    check_empty(data_dir)?;
    let mut staged = StagedCluster::create(Arc::clone(&dir), data_bytes, keys)?;
    let mut state = State { revision: source.revision, ..State::default() };
    let mut add = |entry: KeyValue| {
        let KeyValue { key, value, revision, created_revision, version, session } = entry;
        let expiry = session.filter(|id| source.sessions.contains_key(id)).map(session_expiry);
        let metadata = Metadata::new("".into(), revision, created_revision, version, expiry);
        let bytes_max = inline_bytes_max(state.keys.len());
        let record = Record::import(&key, metadata, &value, bytes_max, &mut staged.importer)?;
        state.track_record(&record);
        state.keys.insert(&record);
        Ok(())
    };
    // The created revision identifies a session.
    let mut internal = (1..).zip(internal).map(|(revision, (key, value))| {
        let value = value.into();
        KeyValue { key, value, revision, created_revision: revision, version: 1, session: None }
    });
    let added = internal.try_for_each(&mut add).and_then(|()| read_keys(&mut add));
    added.map_err(RecoveryError::io_in(data_dir))?;
    remove_empty_store(&dir).await?;
    let has_application = [RELEASES_KEY, QUEUE_PREFIX, SCHEDULE_PREFIX]
        .into_iter()
        .any(|prefix| state.scan_prefix(prefix).next().is_some());
    policy.pauses_queues &= has_application;
    policy.keeps_web_sessions |= !has_application;
    staged.commit(member, origin, state, policy).await
}

/// Checks `source`, and returns the keys and values that hold it.
fn internal_keys(source: &ForeignState) -> Result<Vec<(Key, Vec<u8>)>, RecoveryError> {
    let invalid = |reason: String| RecoveryError::Foreign(io::Error::other(reason));
    if source.revision > IMPORT_REVISION_MAX {
        return Err(invalid(format!(
            "revision: {}; the limit is {IMPORT_REVISION_MAX}",
            source.revision
        )));
    }
    let mut keys = Vec::new();
    if source.accounts.revision > 0 {
        keys.push((ACCOUNTS_KEY.into(), source.accounts.encode().map_err(invalid)?.into()));
    }
    for (&id, &ttl_ms) in &source.sessions {
        if !is_valid_session_id(id) {
            // The ID is negative, and etcdctl accepts it only with its sign.
            return Err(invalid(format!(
                "Hearth cannot store lease -{:x} (the 2^46 lowest IDs are reserved). Revoke it \
                 first",
                id.wrapping_neg()
            )));
        }
        keys.push(encode_session(id, ttl_ms.clamp(1000, SESSION_TTL_MS_MAX)));
    }
    Ok(keys)
}
