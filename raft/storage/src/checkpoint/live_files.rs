//! The files of a durable checkpoint, which stay on disk for as long as it is referenced.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearthdb_state::value_log::{ValueDirectory, ValueFile};

use crate::checkpoint::manifest::ManifestV3;
use crate::checkpoint::position::CheckpointPosition;
use crate::checkpoint::{base, journal};

/// One version of the manifest, with a reference to each file that it lists.
///
/// **Invariant.** `value_files` corresponds to `manifest.value_files`, element by element.
pub(super) struct LiveFiles {
    pub(super) manifest: ManifestV3,
    pub(super) position: Arc<CheckpointPosition>,
    /// The authoritative list. A view may still list files that the collector has replaced.
    pub(super) value_files: Vec<Arc<ValueFile>>,
    /// Base directories and journals.
    index_files: BTreeMap<PathBuf, Arc<IndexFile>>,
}

/// A base directory or a journal. If it is obsolete, it is removed on drop.
struct IndexFile {
    directory: Arc<ValueDirectory>,
    path: PathBuf,
    is_obsolete: AtomicBool,
}

impl Drop for IndexFile {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut() {
            self.directory.remove(std::mem::take(&mut self.path));
        }
    }
}

impl LiveFiles {
    /// Lists `value_files` in `manifest` and references its files, sharing those that `previous`
    /// references too.
    pub(super) fn new(
        directory: &Arc<ValueDirectory>,
        mut manifest: ManifestV3,
        position: Arc<CheckpointPosition>,
        value_files: Vec<Arc<ValueFile>>,
        previous: Option<&Self>,
    ) -> Self {
        let dir = directory.root();
        manifest.value_files = value_files.iter().map(|file| file.descriptor()).collect();
        let bases = manifest.bases.iter().filter(|base| !base.files.is_empty());
        let journals = manifest.journals.iter();
        let index_files = bases
            .map(|base| base::path(dir, base.number))
            .chain(journals.map(|journal| journal::path(dir, journal.number)))
            .map(|path| {
                let shared = previous.and_then(|previous| previous.index_files.get(&path));
                let file = shared.cloned().unwrap_or_else(|| {
                    Arc::new(IndexFile {
                        directory: Arc::clone(directory),
                        path: path.clone(),
                        is_obsolete: AtomicBool::new(false),
                    })
                });
                (path, file)
            })
            .collect();
        Self { manifest, position, value_files, index_files }
    }

    /// Records that `next` has durably taken the place of this manifest. Marks the bases and
    /// journals that it does not list as obsolete, and permits the same for value files.
    pub(super) fn mark_replaced_by(&self, next: &Self) {
        self.value_files.iter().for_each(|file| file.set_listed(false));
        next.value_files.iter().for_each(|file| file.set_listed(true));
        for (path, file) in &self.index_files {
            if !next.index_files.contains_key(path) {
                file.is_obsolete.store(true, Ordering::Relaxed);
            }
        }
    }
}
