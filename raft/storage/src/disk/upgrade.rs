//! Refuses a data directory that has not completed the upgrade to the previous release, or that a
//! newer release has raised to its own feature level.
//!
//! No single file has the feature level. The identity never changes, and the checkpoint may predate
//! the log entry that raised the level. A level never decreases, so the highest one counts. That
//! entry need not be known to be committed, because a crash can lose the commit index.
//!
//! At [`LEVEL_OLDEST_ON_DISK`], the files cannot tell a cluster that has not committed its upgrade from
//! a node that missed the commit, unless the node is the only member. See [`Outdated`].
//!
//! A directory whose level is unknown is accepted: its node has received nothing yet, or must
//! repair its files. Like every node, it serves only once a leader has confirmed the level.

use std::collections::BTreeMap;
use std::io;
use std::io::ErrorKind::{InvalidData, NotADirectory, NotFound};
use std::path::Path;

use hearthdb_io::storage_error::{is_newer_version, with_path};
use hearthdb_io::sys::is_media_error;
use hearthdb_state::command::level::{LEVEL_OLDEST, LEVEL_OLDEST_ON_DISK};
use hearthdb_state::types::member::Member;

use crate::checkpoint::verify;
use crate::disk::data_dir::{DataDirError, Identity, LOG_DIR, STATE_DIR, read_identity};
use crate::log::salvage;

/// A directory that this build can read, but whose files are below [`LEVEL_OLDEST`].
#[derive(Debug)]
pub struct Outdated {
    /// The members that may know of a higher level.
    pub other_members: Vec<Member>,
    /// The error to report if the cluster has no higher level.
    pub refusal: DataDirError,
}

/// Returns `None` if the files in `dir` have a supported level, or do not show their level. Modifies
/// nothing.
pub fn find_outdated(dir: &Path, identity: &Identity) -> Result<Option<Outdated>, DataDirError> {
    if !identity.has_joined() || identity.feature_level >= LEVEL_OLDEST {
        return Ok(None);
    }
    let io_error = DataDirError::io_in(dir);
    let stored = verify::stored_membership(&dir.join(STATE_DIR));
    let Some(stored) = unless_damaged(stored).map_err(io_error)? else { return Ok(None) };
    if stored.nodes().any(|(_, member)| member.level >= LEVEL_OLDEST) {
        return Ok(None);
    }
    let logged = salvage::last_members(&dir.join(LOG_DIR));
    let Some(logged) = unless_damaged(logged).map_err(io_error)? else { return Ok(None) };
    let checkpointed = stored.nodes().map(|(id, member)| (*id, member.clone()));
    let mut members = BTreeMap::from_iter(checkpointed.chain(logged));
    let Some(level @ ..LEVEL_OLDEST) = members.values().map(|member| member.level).max() else {
        return Ok(None);
    };
    members.remove(&identity.node_id);
    Ok(Some(Outdated {
        other_members: members.into_values().collect(),
        refusal: DataDirError::UpgradeRequired { path: dir.display().to_string(), level },
    }))
}

/// Fails if the files in `dir` are below [`LEVEL_OLDEST_ON_DISK`], or the identity or the checkpoint is
/// from a newer release. Modifies nothing, and needs no lock.
///
/// Reads the log only if neither the identity nor the checkpoint has that level. A log from a newer
/// release is refused when it is opened, so a start does not read it twice.
pub fn check_level(dir: &Path) -> Result<(), DataDirError> {
    let initial_level = match read_identity(dir) {
        // A node that has only been invited, or has reserved an ID, has no data.
        Ok(Some(identity)) if !identity.has_joined() => None,
        Ok(identity) => identity.map(|it| it.feature_level),
        Err(DataDirError::IdentityCorrupt { .. }) => None,
        Err(error) => return Err(error),
    };
    refuse_if_newer(dir, verify::check_version(&dir.join(STATE_DIR)))?;
    match find_level(dir, initial_level).map_err(DataDirError::io_in(dir))? {
        Some(level @ ..LEVEL_OLDEST_ON_DISK) => {
            Err(DataDirError::UpgradeRequired { path: dir.display().to_string(), level })
        }
        _ => Ok(()),
    }
}

/// Like [`check_level`], for a caller that may not open the log. Reads all of it.
///
/// Also fails if the directory is [`Outdated`], and its node is the only member.
pub fn check_level_and_log(dir: &Path) -> Result<(), DataDirError> {
    check_level(dir)?;
    let log_dir = dir.join(LOG_DIR);
    let scanned = salvage::last_members(&log_dir).map_err(|error| with_path(&log_dir, &error));
    refuse_if_newer(dir, scanned.map(drop))?;
    let Ok(Some(identity)) = read_identity(dir) else { return Ok(()) };
    match find_outdated(dir, &identity)? {
        Some(outdated) if outdated.other_members.is_empty() => Err(outdated.refusal),
        _ => Ok(()),
    }
}

/// Leaves any other error to the start, which repairs or reports it.
fn refuse_if_newer(dir: &Path, read: io::Result<()>) -> Result<(), DataDirError> {
    match read {
        Err(error) if is_newer_version(&error) => Err(DataDirError::io_in(dir)(error)),
        _ => Ok(()),
    }
}

/// Returns the first readable level in the files, or else the highest, if any is known.
fn find_level(dir: &Path, initial_level: Option<u16>) -> io::Result<Option<u16>> {
    if initial_level >= Some(LEVEL_OLDEST_ON_DISK) {
        return Ok(initial_level);
    }
    let checkpointed = unless_damaged(verify::stored_level(&dir.join(STATE_DIR)))?.flatten();
    if checkpointed >= Some(LEVEL_OLDEST_ON_DISK) {
        return Ok(checkpointed);
    }
    let log_dir = dir.join(LOG_DIR);
    let members = unless_damaged(salvage::last_members(&log_dir))?.unwrap_or_default();
    let logged = members.iter().map(|(_, member)| member.level).min();
    // Since release 0.4.0, the identity of a node that has joined may be below its cluster's level.
    let is_older_release = unless_damaged(salvage::predates_metadata(&log_dir))? == Some(true);
    Ok(checkpointed.max(logged).max(initial_level.filter(|_| is_older_release)))
}

/// Returns `None` for a missing or damaged file, which the start repairs or reports.
fn unless_damaged<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if matches!(error.kind(), InvalidData | NotFound | NotADirectory) => Ok(None),
        Err(error) if is_media_error(&error) => Ok(None),
        read => read.map(Some),
    }
}
