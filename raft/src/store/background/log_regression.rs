//! Log regression: a node's log is missing entries that it acknowledged to a leader. Either an
//! older copy of its data directory was restored, or its disk lost writes.
//!
//! The remaining data is intact, so the node cannot detect this itself. The leader detects it and
//! rejects the node (see [`crate::transport::handshake::registry`]). The node then writes a marker
//! to its data directory, exits, and refuses to start until it is replaced. It may also have lost
//! its persisted vote, and entries stored only on it and on a failed leader.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_state::fs;
use hearth_state::storage_error::corruption;
use hearth_state::threads::blocking::blocking;
use hearth_storage::disk::data_dir::LOG_REGRESSION_FILE;
use hearth_storage::disk::marker;
use tokio::sync::watch;

use crate::store::errors::{OpenError, to_open_error};
use crate::transport::handshake::registry::PeerRegistry;

const MAGIC: &[u8; 8] = b"HEARTHL\x01";

/// Rejects `data_dir` if it has a log regression marker.
///
/// # Errors
/// Returns [`OpenError::Corrupt`] if the marker exists, or an error if it cannot be read.
pub(crate) fn check_marker(data_dir: &Path) -> Result<(), OpenError> {
    if is_downgrade_guard(data_dir) {
        return Ok(());
    }
    match marker::read::<1>(&data_dir.join(LOG_REGRESSION_FILE), MAGIC).map_err(to_open_error)? {
        Some([member_id]) => Err(regression_error(data_dir, member_id)),
        None => Ok(()),
    }
}

/// Removes the empty marker with which release 0.4.0 keeps 0.3.0 from using a salvaged log. Blocks
/// on disk I/O.
pub(crate) fn allow_downgrade(data_dir: &Path) -> io::Result<()> {
    if is_downgrade_guard(data_dir) {
        fs::remove_file(data_dir.join(LOG_REGRESSION_FILE))?;
    }
    Ok(())
}

fn is_downgrade_guard(data_dir: &Path) -> bool {
    data_dir.join(LOG_REGRESSION_FILE).metadata().is_ok_and(|file| file.len() == 0)
}

/// Waits until another member reports a log regression on this node, then writes the marker to
/// `data_dir` and fails the node.
pub(crate) async fn run(
    registry: Arc<PeerRegistry>,
    data_dir: PathBuf,
    failure_sender: watch::Sender<Option<String>>,
) {
    let member_id = registry.wait_for_regression_report().await;
    let path = data_dir.join(LOG_REGRESSION_FILE);
    let written = blocking(move || marker::write(&path, MAGIC, [member_id])).await;
    if let Err(error) = written.map_err(io::Error::other).flatten() {
        // Without the marker, the leader rejects the next start in the same way.
        tracing::warn!(%error, "failed to write the log regression marker");
    }
    failure_sender.send_replace(Some(regression_error(&data_dir, member_id).to_string()));
}

fn regression_error(data_dir: &Path, member_id: u64) -> OpenError {
    let reason = format!(
        "data_dir {}: the member with ID {member_id} found that this node's log is missing \
         entries that it had acknowledged. Either an older copy or disk snapshot was restored, or \
         the disk lost writes",
        data_dir.display()
    );
    OpenError::Corrupt(corruption(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_prevents_startup() {
        let dir = tempfile::tempdir().unwrap();
        marker::write_atomically(&dir.path().join(LOG_REGRESSION_FILE), &[]).unwrap();
        check_marker(dir.path()).unwrap();
        marker::write(&dir.path().join(LOG_REGRESSION_FILE), MAGIC, [3]).unwrap();
        allow_downgrade(dir.path()).unwrap();
        let message = check_marker(dir.path()).unwrap_err().to_string();
        assert!(message.contains("member with ID 3") && message.contains("--rejoin"), "{message}");
    }
}
