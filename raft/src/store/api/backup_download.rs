//! The time at which a client last downloaded a backup. It is not replicated, because a backup must
//! not change the revision, and must work without a quorum.

use std::io::{self, Write};

use hearthdb_io::fs;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_storage::disk::data_dir::BACKUP_DOWNLOAD_FILE;

use crate::store::RaftStore;

impl RaftStore {
    /// Stores the Unix time of a download. It is not synced: losing it only causes a warning.
    ///
    /// # Errors
    /// The file cannot be written.
    pub async fn save_backup_download_time(&self, seconds: u64) -> io::Result<()> {
        let path = self.options.data_dir.join(BACKUP_DOWNLOAD_FILE);
        blocking(move || fs::create(&path)?.write_all(seconds.to_string().as_bytes())).await?
    }

    /// Returns the stored Unix time of the last download, if any. Blocks on disk I/O.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn backup_download_time(&self) -> io::Result<Option<u64>> {
        match fs::read(self.options.data_dir.join(BACKUP_DOWNLOAD_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }
}
