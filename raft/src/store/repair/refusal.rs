//! Keeps a data directory out of its cluster once a member has refused it. The data is intact, so the
//! node cannot detect either cause itself (see [`crate::transport::handshake::registry`]):
//!
//! - **Log regression.** Its log is missing entries that it acknowledged to a leader, because an older
//!   copy was restored, or the disk lost writes. It may also have lost its vote, and entries stored only
//!   on it and on a failed leader. It must be replaced.
//! - **Copy.** Another process runs as the same member. Once that one restarts, nothing could tell
//!   them apart.
//!
//! The node writes a marker, exits, and refuses to start while the marker exists.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearthdb_io::storage_error::corruption;
use hearthdb_storage::disk::data_dir::REFUSAL_FILE;
use hearthdb_storage::disk::marker;
use tokio::sync::watch;

use crate::store::errors::{OpenError, run_blocking, to_open_error};
use crate::transport::handshake::registry::{PeerRegistry, Refusal};

const REGRESSION_MAGIC: &[u8; 8] = b"HEARTHL\x01";
const COPY_MAGIC: &[u8; 8] = b"HEARTHY\x01";

/// Rejects `data_dir` if it has a marker.
///
/// # Errors
/// Returns [`OpenError::Corrupt`] for a log regression, [`OpenError::RefusedCopy`] for a copy, or an
/// error if the marker cannot be read.
pub(crate) fn check_marker(data_dir: &Path) -> Result<(), OpenError> {
    let path = data_dir.join(REFUSAL_FILE);
    // Release 0.4.0 leaves an empty file beside a salvaged log.
    if path.metadata().is_ok_and(|file| file.len() == 0) {
        return Ok(());
    }
    if let Ok(Some([by])) = marker::read(&path, COPY_MAGIC) {
        return Err(to_error(data_dir, Refusal::Copy { by }));
    }
    match marker::read(&path, REGRESSION_MAGIC).map_err(to_open_error)? {
        Some([by]) => Err(to_error(data_dir, Refusal::LogRegression { by })),
        None => Ok(()),
    }
}

pub(crate) async fn write_marker(data_dir: &Path, refusal: Refusal) {
    let path = data_dir.join(REFUSAL_FILE);
    let (magic, by) = match refusal {
        Refusal::LogRegression { by } => (REGRESSION_MAGIC, by),
        Refusal::Copy { by } => (COPY_MAGIC, by),
    };
    if let Err(error) = run_blocking(move || marker::write(&path, magic, [by])).await {
        tracing::warn!(%error, "failed to mark the data directory as refused");
    }
}

/// Waits until another member refuses this node, then writes the marker and fails the node.
pub(crate) async fn run(
    registry: Arc<PeerRegistry>,
    data_dir: PathBuf,
    failure_sender: watch::Sender<Option<String>>,
) {
    let refusal = registry.wait_for_refusal().await;
    write_marker(&data_dir, refusal).await;
    failure_sender.send_replace(Some(to_error(&data_dir, refusal).to_string()));
}

fn to_error(data_dir: &Path, refusal: Refusal) -> OpenError {
    let path = data_dir.display().to_string();
    match refusal {
        Refusal::Copy { .. } => OpenError::RefusedCopy { path },
        Refusal::LogRegression { by } => OpenError::Corrupt(corruption(format!(
            "data_dir {path}: the member with ID {by} found that this node's log is missing entries \
             that it had acknowledged. Either an older copy or disk snapshot was restored, or the disk \
             lost writes"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_prevents_startup() {
        let dir = tempfile::tempdir().unwrap();
        marker::write_atomically(&dir.path().join(REFUSAL_FILE), &[]).unwrap();
        check_marker(dir.path()).unwrap();
        marker::write(&dir.path().join(REFUSAL_FILE), REGRESSION_MAGIC, [3]).unwrap();
        let message = check_marker(dir.path()).unwrap_err().to_string();
        assert!(message.contains("member with ID 3") && message.contains("--rejoin"), "{message}");
    }
}
