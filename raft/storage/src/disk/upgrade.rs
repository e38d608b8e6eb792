//! Finds the feature level of a data directory. One that a newer release has raised to its own level
//! is refused. One of any earlier release is opened, but below [`LEVEL_OLDEST`] only together with
//! the other members; see `hearthdb_raft::store::startup::upgrade_wait`.
//!
//! No single file has the feature level. The identity never changes, and the checkpoint may predate
//! the log entry that raised the level. A level never decreases, so the highest one counts. That
//! entry need not be known to be committed, because a crash can lose the commit index.

use std::io;
use std::io::ErrorKind::{InvalidData, NotADirectory, NotFound};
use std::path::Path;

use hearthdb_io::storage_error::{is_newer_version, with_path};
use hearthdb_io::sys::is_media_error;
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::types::member::Member;

use crate::checkpoint::verify;
use crate::disk::data_dir::{DataDirError, Identity, LOG_DIR, STATE_DIR, read_identity};
use crate::log::salvage;

/// Returns the other members, by ID, that may still run the release of the files in `dir`, if that
/// is older than [`LEVEL_OLDEST`]. Modifies nothing.
///
/// Returns none if the files do not show their level: the node has then received nothing yet, or
/// must repair them. Reads the log only if neither the identity nor the checkpoint has that level.
pub fn outdated_peers(dir: &Path, identity: &Identity) -> Result<Vec<(u64, Member)>, DataDirError> {
    if identity.feature_level >= LEVEL_OLDEST {
        return Ok(Vec::new());
    }
    let io_error = DataDirError::io_in(dir);
    let is_current = |(_, member): &(u64, Member)| member.level >= LEVEL_OLDEST;
    let stored = verify::stored_membership(&dir.join(STATE_DIR));
    let stored = default_if_damaged(stored).map_err(io_error)?;
    let checkpointed = Vec::from_iter(stored.nodes().map(|(id, member)| (*id, member.clone())));
    if checkpointed.iter().any(is_current) {
        return Ok(Vec::new());
    }
    let logged = default_if_damaged(salvage::last_members(&dir.join(LOG_DIR))).map_err(io_error)?;
    if logged.iter().any(is_current) {
        return Ok(Vec::new());
    }
    let mut members = if logged.is_empty() { checkpointed } else { logged };
    members.retain(|(id, member)| *id != identity.node_id && !member.reserved);
    Ok(members)
}

/// Fails if the identity or the checkpoint in `dir` is from a newer release, or the identity is older
/// than every release. Modifies nothing, and needs no lock.
///
/// A log from a newer release is refused when it is opened, so a start does not read it twice.
pub fn check_level(dir: &Path) -> Result<(), DataDirError> {
    match read_identity(dir) {
        Ok(_) | Err(DataDirError::IdentityCorrupt { .. }) => {}
        Err(error) => return Err(error),
    }
    refuse_if_newer(dir, verify::check_version(&dir.join(STATE_DIR)))
}

/// Like [`check_level`], for a caller that may not open the log. Reads all of it.
pub fn check_level_and_log(dir: &Path) -> Result<(), DataDirError> {
    check_level(dir)?;
    let log_dir = dir.join(LOG_DIR);
    let scanned = salvage::last_members(&log_dir).map_err(|error| with_path(&log_dir, &error));
    refuse_if_newer(dir, scanned.map(drop))
}

/// Leaves any other error to the start, which repairs or reports it.
fn refuse_if_newer(dir: &Path, read: io::Result<()>) -> Result<(), DataDirError> {
    match read {
        Err(error) if is_newer_version(&error) => Err(DataDirError::io_in(dir)(error)),
        _ => Ok(()),
    }
}

/// Ignores a missing or damaged file, which the start repairs or reports.
fn default_if_damaged<T: Default>(read: io::Result<T>) -> io::Result<T> {
    match read {
        Err(error) if matches!(error.kind(), InvalidData | NotFound | NotADirectory) => {
            Ok(T::default())
        }
        Err(error) if is_media_error(&error) => Ok(T::default()),
        read => read,
    }
}
