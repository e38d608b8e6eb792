//! The disk image: files and directories, both as visible to processes and as durable on disk.
//!
//! Each directory has a current and a durable set of entries. A directory change stays in
//! `unsynced` until it becomes durable under the rules of [`DirectorySemantics`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::SystemTime;

use rand::RngExt;
use rand::rngs::StdRng;

use super::contents::{Contents, DataSurvival, PAGE_BYTES, SECTOR_BYTES};
use super::rules::{DirectorySemantics, Loss};

/// An inode number.
pub(super) type InodeNumber = u64;
/// The root directory of the mount.
pub(super) const ROOT: InodeNumber = 1;

/// A file system error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FsError {
    NotFound,
    Exists,
    NotDirectory,
    IsDirectory,
    NotEmpty,
}

#[derive(Clone, Debug)]
pub(super) enum InodeKind {
    File(Contents),
    Directory { current: BTreeMap<OsString, InodeNumber>, durable: BTreeMap<OsString, InodeNumber> },
}

#[derive(Clone, Debug)]
pub(super) struct Inode {
    pub(super) permissions: u16,
    pub(super) modified: SystemTime,
    pub(super) kind: InodeKind,
    /// Number of open handles. An unlinked inode stays alive while it is open.
    open_handles: u32,
    /// The ext4 journal transaction that contains the inode's last size or block allocation change.
    resize_transaction: u64,
    /// The ext4 journal transaction that contains the inode's last change of any kind, including
    /// timestamps and names.
    change_transaction: u64,
}

/// The scope of a file sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncMode {
    /// fdatasync: the data, and the metadata needed to read it.
    Data,
    /// fsync: also timestamps.
    All,
}

/// An atomic set of directory entry updates, each a `(directory, name, inode)` tuple. A rename
/// removes one entry and adds another.
type DirectoryChange = Vec<(InodeNumber, OsString, Option<InodeNumber>)>;

#[derive(Clone, Debug)]
pub(super) struct Image {
    semantics: DirectorySemantics,
    inodes: BTreeMap<InodeNumber, Inode>,
    next_inode: InodeNumber,
    /// Directory changes that are not durable yet, oldest first.
    unsynced: VecDeque<DirectoryChange>,
    /// The running journal transaction, which records new changes.
    running_transaction: u64,
    /// Whether an inode has been unlinked since the last garbage collection.
    needs_gc: bool,
}

impl Image {
    /// Creates an empty disk.
    pub(super) fn new(semantics: DirectorySemantics) -> Self {
        let mut image = Self {
            semantics,
            inodes: BTreeMap::new(),
            next_inode: ROOT,
            unsynced: VecDeque::new(),
            running_transaction: 0,
            needs_gc: false,
        };
        image.add_inode(0o755, empty_directory());
        image
    }

    pub(super) fn inode(&self, number: InodeNumber) -> Result<&Inode, FsError> {
        self.inodes.get(&number).ok_or(FsError::NotFound)
    }

    pub(super) fn inode_mut(&mut self, number: InodeNumber) -> Result<&mut Inode, FsError> {
        self.inodes.get_mut(&number).ok_or(FsError::NotFound)
    }

    pub(super) fn file(&self, number: InodeNumber) -> Result<&Contents, FsError> {
        match &self.inode(number)?.kind {
            InodeKind::File(contents) => Ok(contents),
            InodeKind::Directory { .. } => Err(FsError::IsDirectory),
        }
    }

    /// Modifies a file. `change` returns whether it changed the file's size or block allocation.
    pub(super) fn modify_file(
        &mut self,
        number: InodeNumber,
        change: impl FnOnce(&mut Contents) -> bool,
    ) -> Result<(), FsError> {
        let running_transaction = self.running_transaction;
        let inode = self.inode_mut(number)?;
        let InodeKind::File(contents) = &mut inode.kind else {
            return Err(FsError::IsDirectory);
        };
        if change(contents) {
            inode.resize_transaction = running_transaction;
        }
        inode.change_transaction = running_transaction;
        inode.modified = SystemTime::now();
        Ok(())
    }

    /// Returns the entries of a directory.
    pub(super) fn entries(
        &self,
        directory: InodeNumber,
    ) -> Result<&BTreeMap<OsString, InodeNumber>, FsError> {
        match &self.inode(directory)?.kind {
            InodeKind::Directory { current, .. } => Ok(current),
            InodeKind::File(_) => Err(FsError::NotDirectory),
        }
    }

    pub(super) fn lookup(
        &self,
        directory: InodeNumber,
        name: &OsStr,
    ) -> Result<InodeNumber, FsError> {
        self.entries(directory)?.get(name).copied().ok_or(FsError::NotFound)
    }

    pub(super) fn create_file(
        &mut self,
        directory: InodeNumber,
        name: &OsStr,
        mode: u16,
    ) -> Result<InodeNumber, FsError> {
        self.create(directory, name, mode, InodeKind::File(Contents::default()))
    }

    pub(super) fn create_directory(
        &mut self,
        parent: InodeNumber,
        name: &OsStr,
        mode: u16,
    ) -> Result<InodeNumber, FsError> {
        self.create(parent, name, mode, empty_directory())
    }

    pub(super) fn remove(&mut self, directory: InodeNumber, name: &OsStr) -> Result<(), FsError> {
        let number = self.lookup(directory, name)?;
        if matches!(self.entries(number), Ok(entries) if !entries.is_empty()) {
            return Err(FsError::NotEmpty);
        }
        self.apply_directory_change(vec![(directory, name.to_owned(), None)]);
        Ok(())
    }

    /// Renames an entry, replacing any existing entry at the destination.
    pub(super) fn rename(
        &mut self,
        from: (InodeNumber, &OsStr),
        to: (InodeNumber, &OsStr),
    ) -> Result<(), FsError> {
        let number = self.lookup(from.0, from.1)?;
        let replaced = match self.lookup(to.0, to.1) {
            Err(FsError::NotFound) => None,
            found => Some(found?),
        };
        if replaced == Some(number) {
            return Ok(());
        }
        if let Some(replaced) = replaced {
            if matches!(self.entries(replaced), Ok(entries) if !entries.is_empty()) {
                return Err(FsError::NotEmpty);
            }
            // `auto_da_alloc`: a file that replaces another is flushed before the rename can become
            // durable.
            if self.semantics == DirectorySemantics::Ext4
                && let InodeKind::File(contents) = &mut self.inode_mut(number)?.kind
            {
                contents.sync();
            }
        }
        self.apply_directory_change(vec![
            (from.0, from.1.to_owned(), None),
            (to.0, to.1.to_owned(), Some(number)),
        ]);
        Ok(())
    }

    pub(super) fn open(&mut self, number: InodeNumber) -> Result<(), FsError> {
        self.inode_mut(number)?.open_handles += 1;
        Ok(())
    }

    pub(super) fn close(&mut self, number: InodeNumber) {
        if let Some(inode) = self.inodes.get_mut(&number) {
            inode.open_handles = inode.open_handles.saturating_sub(1);
        }
    }

    pub(super) fn sync_file(&mut self, number: InodeNumber, mode: SyncMode) -> Result<(), FsError> {
        let running_transaction = self.running_transaction;
        let inode = self.inode_mut(number)?;
        if let InodeKind::File(contents) = &mut inode.kind {
            contents.sync();
        }
        let transaction = match mode {
            SyncMode::Data => inode.resize_transaction,
            SyncMode::All => inode.change_transaction,
        };
        // Earlier transactions are already durable.
        if self.semantics == DirectorySemantics::Ext4 && transaction == running_transaction {
            self.commit_journal();
        }
        Ok(())
    }

    /// Simulates a failed fsync.
    pub(super) fn fail_sync(&mut self, number: InodeNumber) -> Result<(), FsError> {
        if let InodeKind::File(contents) = &mut self.inode_mut(number)?.kind {
            contents.fail_sync();
        }
        Ok(())
    }

    /// Returns the name of the inode, or an empty name if it is the root or has been unlinked.
    pub(super) fn name(&self, number: InodeNumber) -> &OsStr {
        let directories = self.inodes.keys().flat_map(|inode| self.entries(*inode));
        let entry = directories.flatten().find(|(_, inode)| **inode == number);
        entry.map_or(OsStr::new(""), |(name, _)| name)
    }

    /// Simulates an fsync of a directory.
    pub(super) fn sync_directory(&mut self, number: InodeNumber) -> Result<(), FsError> {
        self.entries(number)?;
        match self.semantics {
            DirectorySemantics::Ext4 => self.commit_journal(),
            DirectorySemantics::Strict => {
                let (synced, others) = std::mem::take(&mut self.unsynced)
                    .into_iter()
                    .partition(|change| change.iter().any(|(directory, ..)| *directory == number));
                self.unsynced = others;
                self.persist(synced);
            }
        }
        Ok(())
    }

    /// Simulates a power loss. Afterwards both images hold the state that survived on disk.
    pub(super) fn lose_power(&mut self, loss: Loss, random: &mut StdRng) {
        let probability = random.random_range(0.1..0.9);
        let parts = |bytes| DataSurvival::Blocks { bytes, probability };
        let (data, dirent_survival) = match loss {
            Loss::All => (DataSurvival::Nothing, 0.0),
            Loss::Pages => (parts(PAGE_BYTES), 1.0),
            Loss::Sectors => (parts(SECTOR_BYTES), 1.0),
            Loss::Dirents => (DataSurvival::Everything, probability),
        };
        let mut unsynced = std::mem::take(&mut self.unsynced);
        match self.semantics {
            // The journal is written in order.
            DirectorySemantics::Ext4 if loss == Loss::Dirents => {
                unsynced.truncate(random.random_range(0..=unsynced.len()));
            }
            _ => unsynced.retain(|_| random.random_bool(dirent_survival)),
        }
        self.persist(unsynced);
        for inode in self.inodes.values_mut() {
            inode.open_handles = 0;
            match &mut inode.kind {
                InodeKind::File(contents) => contents.lose_power(data, random),
                InodeKind::Directory { current, durable } => current.clone_from(durable),
            }
        }
        self.running_transaction += 1;
        self.drop_unreachable_inodes();
    }

    /// Copies the current files to a real directory.
    pub(super) fn copy_to(&self, directory: InodeNumber, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)?;
        let entries = self.entries(directory).into_iter().flatten();
        for (name, number) in entries {
            let path = path.join(name);
            match self.file(*number) {
                Ok(contents) => File::create(&path)?.write_all(
                    &contents.read(0, usize::try_from(contents.len()).unwrap_or(usize::MAX)),
                )?,
                Err(_) => self.copy_to(*number, &path)?,
            }
        }
        Ok(())
    }

    fn add_inode(&mut self, permissions: u16, kind: InodeKind) -> InodeNumber {
        let number = self.next_inode;
        self.next_inode += 1;
        let inode = Inode {
            permissions,
            modified: SystemTime::now(),
            kind,
            open_handles: 0,
            resize_transaction: self.running_transaction,
            change_transaction: self.running_transaction,
        };
        self.inodes.insert(number, inode);
        number
    }

    fn create(
        &mut self,
        parent: InodeNumber,
        name: &OsStr,
        mode: u16,
        kind: InodeKind,
    ) -> Result<InodeNumber, FsError> {
        match self.lookup(parent, name) {
            Err(FsError::NotFound) => {}
            Ok(_) => return Err(FsError::Exists),
            Err(error) => return Err(error),
        }
        let number = self.add_inode(mode, kind);
        self.apply_directory_change(vec![(parent, name.to_owned(), Some(number))]);
        Ok(number)
    }

    fn apply_directory_change(&mut self, change: DirectoryChange) {
        for (directory, name, number) in &change {
            if let Some(inode) = number.and_then(|number| self.inodes.get_mut(&number)) {
                inode.change_transaction = self.running_transaction;
            }
            if let Some(Inode { kind: InodeKind::Directory { current, .. }, modified, .. }) =
                self.inodes.get_mut(directory)
            {
                let previous = set_entry(current, name, *number);
                self.needs_gc |= previous.is_some();
                *modified = SystemTime::now();
            }
        }
        self.unsynced.push_back(change);
    }

    /// Commits the ext4 journal, which makes all earlier directory changes durable, regardless of
    /// the file being synced.
    fn commit_journal(&mut self) {
        self.running_transaction += 1;
        let unsynced = std::mem::take(&mut self.unsynced);
        self.persist(unsynced);
    }

    /// Makes `changes` durable, in order.
    fn persist(&mut self, changes: VecDeque<DirectoryChange>) {
        for (directory, name, number) in changes.into_iter().flatten() {
            if let Some(Inode { kind: InodeKind::Directory { durable, .. }, .. }) =
                self.inodes.get_mut(&directory)
            {
                set_entry(durable, &name, number);
            }
        }
        if std::mem::take(&mut self.needs_gc) {
            self.drop_unused_inodes();
        }
    }

    /// Drops inodes that are neither open nor linked in either image.
    fn drop_unused_inodes(&mut self) {
        let mut used = BTreeSet::from([ROOT]);
        used.extend(self.unsynced.iter().flatten().filter_map(|(.., number)| *number));
        for inode in self.inodes.values() {
            if let InodeKind::Directory { current, durable } = &inode.kind {
                used.extend(current.values().chain(durable.values()));
            }
        }
        self.inodes.retain(|number, inode| {
            let keep = inode.open_handles > 0 || used.contains(number);
            // An inode that is unlinked but still open must be checked again by a later collection.
            self.needs_gc |= keep && !used.contains(number);
            keep
        });
    }

    /// Drops inodes that are unreachable from the root.
    fn drop_unreachable_inodes(&mut self) {
        let mut reachable = BTreeSet::new();
        let mut pending = vec![ROOT];
        while let Some(number) = pending.pop() {
            if reachable.insert(number) {
                pending.extend(self.entries(number).into_iter().flat_map(BTreeMap::values));
            }
        }
        self.inodes.retain(|number, _| reachable.contains(number));
    }
}

fn empty_directory() -> InodeKind {
    InodeKind::Directory { current: BTreeMap::new(), durable: BTreeMap::new() }
}

fn set_entry(
    entries: &mut BTreeMap<OsString, InodeNumber>,
    name: &OsStr,
    number: Option<InodeNumber>,
) -> Option<InodeNumber> {
    match number {
        Some(number) => entries.insert(name.to_owned(), number),
        None => entries.remove(name),
    }
}
