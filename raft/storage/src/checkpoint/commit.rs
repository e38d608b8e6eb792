//! Replacement of the manifest, the single commit point of the on-disk state.
//!
//! Checkpoints, compaction, value file collection and snapshot installation each write their files
//! concurrently and without a lock. They then take turns to derive a new manifest from the live
//! one, or to discard their files if these no longer apply.

use std::io;
use std::sync::Arc;

use hearthdb_io::sys::is_disk_full_error;
use hearthdb_state::value_log::ValueFile;
use parking_lot::MutexGuard;

use crate::checkpoint::Checkpoints;
use crate::checkpoint::live_files::LiveFiles;
use crate::checkpoint::manifest::ManifestV3;
use crate::checkpoint::position::CheckpointPosition;
use crate::disk::files::sync_directory;

/// The exclusive right to replace the manifest.
pub(super) struct Commit<'a> {
    checkpoints: &'a Checkpoints,
    is_open: MutexGuard<'a, bool>,
}

impl Checkpoints {
    /// Waits for any other commit to end. Fails if the store is closed or displaced.
    pub(super) fn begin_commit(&self) -> io::Result<Commit<'_>> {
        let is_open = self.is_open.lock();
        if !*is_open {
            return Err(io::Error::other("the store is closed"));
        }
        self.dir_guard.check()?;
        Ok(Commit { checkpoints: self, is_open })
    }
}

impl Commit<'_> {
    /// Durably makes `manifest` live, with `value_files` as its value files. Bases and journals
    /// that it no longer lists are removed once they are not pinned. Calls `keep_new_files` as soon
    /// as a restart could find the new manifest.
    ///
    /// # Errors
    /// Returns any file system error. If it indicates a full disk, nothing has changed.
    pub(super) fn replace_manifest(
        &mut self,
        mut manifest: ManifestV3,
        position: Arc<CheckpointPosition>,
        value_files: Vec<Arc<ValueFile>>,
        keep_new_files: impl FnOnce(),
    ) -> io::Result<()> {
        let Self { checkpoints, is_open } = self;
        let (dir, old) = (&checkpoints.dir, checkpoints.live());
        assert!(manifest.journal >= old.manifest.journal, "journal numbers must not be reused");
        assert!(
            position.last_applied >= old.position.last_applied,
            "a checkpoint must not replace a newer one"
        );
        assert_eq!(
            manifest.meta.last_applied,
            position.last_applied.map(Into::into),
            "the log must be purged only as far as the manifest reaches"
        );
        assert!(
            !value_files.iter().any(|file| file.is_obsolete()),
            "a manifest must not list a file that will be deleted"
        );
        if position.names_cluster
            && let Some(cluster_id) = checkpoints.cluster_id
        {
            manifest.cluster_id = Some(cluster_id);
        }
        let new = LiveFiles::new(
            &checkpoints.value_directory,
            manifest,
            Arc::clone(&position),
            value_files,
            Some(&old),
        );
        new.manifest.rename_into_place(dir)?;
        keep_new_files();
        // Until this succeeds, a restart may find either manifest. The change cannot be undone, so
        // it is completed even if that means waiting.
        let mut synced = sync_directory(dir);
        while let Err(error) = synced {
            if !is_disk_full_error(&error) || !checkpoints.wait_for_space(&error) {
                **is_open = false;
                let reason = format!("failed to sync {}: {error}", dir.display());
                return Err(io::Error::other(reason));
            }
            synced = new.manifest.write(dir);
        }
        old.mark_replaced_by(&new);
        // In this order, a snapshot always covers the log that was purged.
        checkpoints.live_files.store(Arc::new(new));
        checkpoints.last_position.store(position);
        Ok(())
    }
}
