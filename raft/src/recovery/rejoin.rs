//! Lets a node with corrupt or lost data rejoin its cluster under the same name, replacing the old
//! member.
//!
//! **Order of steps.** First, the cluster reserves a member ID for the node. Only a leader with a
//! quorum can do that, which proves that other members hold every acknowledged write and makes
//! rejoining fail if the quorum is lost. Only then is the corrupt data moved aside and the reserved
//! ID persisted. From that point on, every restart continues the join; see [`crate::membership`].
//!
//! A removed node returns in the same way, as a new member. Rejoining ignores the `replace`
//! setting, which applies only to the first join, and the leader never lets the node replace a
//! member that is responding or may only be paused.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hearthdb_io::storage_error::is_corruption;
use hearthdb_state::types::member::Member;
use hearthdb_storage::checkpoint::verify::stored_membership;
use hearthdb_storage::disk::data_dir::{
    DataDir, DataDirError, IDENTITY_FILE, Identity, QUARANTINE_FILE, STATE_DIR, read_identity,
};
use hearthdb_storage::disk::staging_dir::StagingDir;
use hearthdb_storage::disk::{marker, staging_dir, upgrade};
use hearthdb_storage::quarantine;

use crate::membership::join::client::JoinClient;
use crate::recovery::error::RecoveryError;
use crate::store::errors::OpenError;
use crate::store::options::StoreOptions;
use crate::store::repair::{refusal, superseded};
use crate::store::startup::storage;

/// Timeout for finding a leader with a quorum.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for asking the cluster whether this node was removed. Without a response, the node
/// assumes that it is still a member.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Prepares a node to rejoin its cluster. Call it before [`crate::store::RaftStore::open`], with the
/// same options.
///
/// Does nothing if the data is intact and the node has not been removed. Otherwise, moves the
/// existing data aside and persists a reserved member ID, which the store uses to join when it is
/// opened. Returns the directory that then holds the previous data.
///
/// # Errors
/// Returns [`RecoveryError::ClusterUnavailable`], without changing anything, if no leader reserves
/// a member ID. Also fails on I/O errors.
pub fn rejoin(options: &StoreOptions) -> BoxFuture<'_, Result<Option<PathBuf>, RecoveryError>> {
    Box::pin(async move {
        let data_dir = &options.data_dir;
        match staging_dir::recover_interrupted_replacement_async(data_dir).await {
            // An interrupted rejoin looks the same, and joining cannot create an empty cluster.
            Err(DataDirError::IncompleteRestore { .. }) => {}
            result => result?,
        }
        if let Some(replace) = &options.replace {
            tracing::info!(
                replace,
                "rejoin: ignoring the replace setting; a rejoining node replaces only itself"
            );
        }
        // Before the search for damage, which opens the log for writing.
        upgrade::check_level_and_log(data_dir)?;
        let replace_self = || Some(options.name.clone());
        let (old_identity, damage, replaces) = match read_identity(data_dir) {
            Ok(Some(identity)) if identity.name != options.name => {
                // `open` reports the name mismatch.
                DataDir::open(data_dir, &options.name)?;
                return Ok(None);
            }
            Ok(Some(_)) if superseded::read_marker(data_dir)?.is_some() => (
                None,
                format!("{}: an older cluster supersedes this one", data_dir.display()),
                replace_self(),
            ),
            Ok(Some(identity)) => match find_corruption(data_dir, &identity).await? {
                Some(damage) => (Some(identity), damage, replace_self()),
                None if is_removed(options, &identity).await? => {
                    let removed = "the cluster has removed this node".to_owned();
                    // Another member may have taken this name since, and must not be replaced.
                    (Some(identity), removed, None)
                }
                None => {
                    tracing::info!("rejoin: the data is intact, starting normally");
                    return Ok(None);
                }
            },
            Ok(None) => (
                None,
                format!("{}: {IDENTITY_FILE} is missing", data_dir.display()),
                replace_self(),
            ),
            Err(error @ DataDirError::IdentityCorrupt { .. }) => {
                (None, error.to_string(), replace_self())
            }
            Err(error) => return Err(error.into()),
        };
        tracing::warn!(damage, replaces, "rejoin: requesting a new member ID");

        // `open` creates the directory if it is missing.
        let dir = match &old_identity {
            None if !data_dir.exists() => DataDir::open(data_dir, &options.name)?.0,
            _ => DataDir::lock(data_dir)?,
        };
        let dir = Arc::new(dir);
        let client = prepare_join(options, Arc::clone(&dir), old_identity.as_ref(), replaces);
        let path = || data_dir.display().to_string();
        let rejected =
            |reason: &str| RecoveryError::Rejected { path: path(), reason: reason.to_owned() };
        if client.seeds.is_empty() {
            return Err(rejected(
                "no other member is known. Add --join with the peer address of a running member",
            ));
        }
        let decision = client.request(&client.request, old_identity.as_ref(), RESERVE_TIMEOUT);
        let reserved = match decision.await {
            Ok(Ok(reserved)) => reserved,
            Ok(Err(rejection)) => return Err(rejected(&rejection.to_string())),
            Err(reason) => {
                return Err(RecoveryError::ClusterUnavailable { path: path(), damage, reason });
            }
        };
        let replace_data = || -> io::Result<_> {
            let staging = StagingDir::create(dir)?;
            marker::write_atomically(
                &staging.path().join(IDENTITY_FILE),
                reserved.to_json().as_bytes(),
            )?;
            staging.commit()
        };
        let aside = replace_data().map_err(RecoveryError::io_in(data_dir))?;
        tracing::warn!(
            id = reserved.node_id,
            aside = aside.as_ref().map(|aside| aside.display().to_string()),
            "rejoin: reserved a new member ID and moved the old data aside"
        );
        Ok(aside)
    })
}

/// Calls [`rejoin`] if the cluster reports that it has removed this node, or if such a call was
/// interrupted.
///
/// # Errors
/// See [`rejoin`].
pub fn rejoin_if_removed(options: &StoreOptions) -> BoxFuture<'_, Result<(), RecoveryError>> {
    Box::pin(async move {
        let must_rejoin =
            match staging_dir::recover_interrupted_replacement_async(&options.data_dir).await {
                Err(DataDirError::IncompleteRestore { .. }) => true,
                recovered => match recovered.and_then(|()| read_identity(&options.data_dir)) {
                    Ok(Some(identity)) => is_removed(options, &identity).await?,
                    // `open` repairs the identity, or reports the error.
                    Ok(None) | Err(_) => false,
                },
            };
        if must_rejoin { rejoin(options).await.map(drop) } else { Ok(()) }
    })
}

/// Checks the data of a node with a valid identity. Returns a description of the corruption, if
/// any.
///
/// # Errors
/// Fails if the disk cannot be read or another process is using the directory.
async fn find_corruption(
    data_dir: &Path,
    identity: &Identity,
) -> Result<Option<String>, RecoveryError> {
    if !identity.has_joined() {
        return Ok(None);
    }
    let dir = DataDir::open(data_dir, &identity.name)?.0;
    // The on-disk state may be intact and still differ from that of the other members.
    match refusal::check_marker(data_dir) {
        Err(OpenError::Corrupt(error)) => return Ok(Some(error.to_string())),
        checked => checked?,
    }
    match quarantine::read_marker(&data_dir.join(QUARANTINE_FILE)) {
        Ok(None) => {}
        Ok(Some(cause)) => return Ok(Some(cause.to_string())),
        Err(error) if is_corruption(&error) => {
            return Ok(Some(error.to_string()));
        }
        Err(error) => return Err(OpenError::Storage(error).into()),
    }
    match storage::check(dir.path()).await {
        Err(OpenError::Corrupt(error)) => Ok(Some(error.to_string())),
        checked => Ok(checked.map(|()| None)?),
    }
}

/// Returns whether the cluster reports that this node has been removed.
///
/// # Errors
/// Fails if another process is using the directory.
async fn is_removed(options: &StoreOptions, identity: &Identity) -> Result<bool, RecoveryError> {
    if !identity.has_joined() {
        return Ok(false);
    }
    let dir = Arc::new(DataDir::lock(&options.data_dir)?);
    let client = prepare_join(options, dir, Some(identity), None);
    Ok(client.is_removed(identity, REMOVAL_CHECK_TIMEOUT).await)
}

/// Prepares a request to the known members to reserve a member ID, optionally replacing the member
/// `replaces`.
fn prepare_join(
    options: &StoreOptions,
    dir: Arc<DataDir>,
    known: Option<&Identity>,
    replaces: Option<String>,
) -> JoinClient {
    let known =
        known.iter().flat_map(|identity| &identity.initial_members).map(|(_, member)| member);
    // Members that joined after this node are known only from the manifest, if it is readable.
    let stored = stored_membership(&options.data_dir.join(STATE_DIR)).unwrap_or_default();
    let others = options
        .initial_cluster
        .iter()
        .chain(known)
        .chain(stored.nodes().map(|(_, member)| member))
        .filter(|member| member.name != options.name);
    let mut client = options.join_client(dir, &options.new_peer_registry());
    for Member { name, peer, .. } in others {
        if client.seeds.iter().all(|seed| seed.peer != *peer) {
            client.seeds.push(Member::new(name, peer));
        }
    }
    client.request.replaces = replaces;
    client
}
