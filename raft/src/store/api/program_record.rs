//! The file in which `hearthd` notes the local program of its cluster. It is not replicated, because it
//! must not change the revision, and must work without a quorum and at every feature level.

use std::io;

use hearthdb_io::fs;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_storage::disk::marker::write_atomically;

use crate::store::RaftStore;

/// It is inside the log directory so that every version, when it replaces the node's data, replaces it too.
const FILE: &str = "log/.program";

impl RaftStore {
    /// Replaces the record durably.
    ///
    /// # Errors
    /// The file cannot be written.
    pub async fn save_program_record(&self, record: Vec<u8>) -> io::Result<()> {
        let path = self.options.data_dir.join(FILE);
        blocking(move || write_atomically(&path, &record)).await?
    }

    /// Returns the record, if there is one.
    ///
    /// # Errors
    /// The file is unreadable.
    pub async fn program_record(&self) -> io::Result<Option<Vec<u8>>> {
        let path = self.options.data_dir.join(FILE);
        match blocking(move || fs::read(path)).await? {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => bytes.map(Some),
        }
    }
}
