//! The whole disk: files and directories as the processes see them, and what of them is durable.
//!
//! Each directory has two lists of names. A change of names waits in `unsynced` until something makes it durable;
//! [`Names`] says what does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::SystemTime;

use rand::RngExt;
use rand::rngs::StdRng;

use super::contents::{Contents, Kept, PAGE_BYTES, SECTOR_BYTES};
use super::rules::{Loss, Names};

/// The number of an inode.
pub(super) type Number = u64;
/// The directory that is mounted.
pub(super) const ROOT: Number = 1;

/// Why something cannot be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refused {
    Missing,
    Exists,
    NotDirectory,
    IsDirectory,
    NotEmpty,
}

#[derive(Clone, Debug)]
pub(super) enum Kind {
    File(Contents),
    Directory { now: BTreeMap<OsString, Number>, durable: BTreeMap<OsString, Number> },
}

#[derive(Clone, Debug)]
pub(super) struct Inode {
    pub(super) permissions: u16,
    pub(super) modified: SystemTime,
    pub(super) kind: Kind,
    /// Open handles: it lives on without a name.
    open: u32,
    /// The commit of ext4's journal that its last change of length or blocks waits for.
    resized_in: u64,
    /// The same of any change, also of times and names.
    changed_in: u64,
}

/// What an fsync asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sync {
    /// fdatasync: the bytes, and what is needed to find them.
    Data,
    /// fsync: times as well.
    All,
}

/// Names that change together: a rename takes one and gives another. In each: directory, name, and what it names.
type Change = Vec<(Number, OsString, Option<Number>)>;

#[derive(Clone, Debug)]
pub(super) struct Image {
    names: Names,
    inodes: BTreeMap<Number, Inode>,
    next: Number,
    /// Oldest first.
    unsynced: VecDeque<Change>,
    /// The commit of the journal that will take what changes now.
    commit: u64,
    /// Whether a name was taken from an inode since the last look for those that nobody needs.
    removed: bool,
}

impl Image {
    /// An empty disk.
    pub(super) fn new(names: Names) -> Self {
        let mut image = Self {
            names,
            inodes: BTreeMap::new(),
            next: ROOT,
            unsynced: VecDeque::new(),
            commit: 0,
            removed: false,
        };
        image.add(0o755, directory());
        image
    }

    pub(super) fn inode(&self, number: Number) -> Result<&Inode, Refused> {
        self.inodes.get(&number).ok_or(Refused::Missing)
    }

    pub(super) fn inode_mut(&mut self, number: Number) -> Result<&mut Inode, Refused> {
        self.inodes.get_mut(&number).ok_or(Refused::Missing)
    }

    pub(super) fn file(&self, number: Number) -> Result<&Contents, Refused> {
        match &self.inode(number)?.kind {
            Kind::File(contents) => Ok(contents),
            Kind::Directory { .. } => Err(Refused::IsDirectory),
        }
    }

    /// Changes a file. `change` answers whether its length or its blocks change.
    pub(super) fn change_file(
        &mut self,
        number: Number,
        change: impl FnOnce(&mut Contents) -> bool,
    ) -> Result<(), Refused> {
        let commit = self.commit;
        let inode = self.inode_mut(number)?;
        let Kind::File(contents) = &mut inode.kind else { return Err(Refused::IsDirectory) };
        if change(contents) {
            inode.resized_in = commit;
        }
        inode.changed_in = commit;
        inode.modified = SystemTime::now();
        Ok(())
    }

    /// The names in a directory.
    pub(super) fn entries(&self, directory: Number) -> Result<&BTreeMap<OsString, Number>, Refused> {
        match &self.inode(directory)?.kind {
            Kind::Directory { now, .. } => Ok(now),
            Kind::File(_) => Err(Refused::NotDirectory),
        }
    }

    pub(super) fn lookup(&self, directory: Number, name: &OsStr) -> Result<Number, Refused> {
        self.entries(directory)?.get(name).copied().ok_or(Refused::Missing)
    }

    pub(super) fn create_file(
        &mut self,
        directory: Number,
        name: &OsStr,
        mode: u16,
    ) -> Result<Number, Refused> {
        self.create(directory, name, mode, Kind::File(Contents::default()))
    }

    pub(super) fn create_directory(
        &mut self,
        parent: Number,
        name: &OsStr,
        mode: u16,
    ) -> Result<Number, Refused> {
        self.create(parent, name, mode, directory())
    }

    pub(super) fn remove(&mut self, directory: Number, name: &OsStr) -> Result<(), Refused> {
        let number = self.lookup(directory, name)?;
        if matches!(self.entries(number), Ok(entries) if !entries.is_empty()) {
            return Err(Refused::NotEmpty);
        }
        self.change_names(vec![(directory, name.to_owned(), None)]);
        Ok(())
    }

    /// Replaces what has the new name.
    pub(super) fn rename(&mut self, from: (Number, &OsStr), to: (Number, &OsStr)) -> Result<(), Refused> {
        let number = self.lookup(from.0, from.1)?;
        let replaced = match self.lookup(to.0, to.1) {
            Err(Refused::Missing) => None,
            found => Some(found?),
        };
        if replaced == Some(number) {
            return Ok(());
        }
        if let Some(replaced) = replaced {
            if matches!(self.entries(replaced), Ok(entries) if !entries.is_empty()) {
                return Err(Refused::NotEmpty);
            }
            // `auto_da_alloc`: what replaces a file is written out before the rename can be durable.
            if self.names == Names::Ext4
                && let Kind::File(contents) = &mut self.inode_mut(number)?.kind
            {
                contents.sync();
            }
        }
        self.change_names(vec![(from.0, from.1.to_owned(), None), (to.0, to.1.to_owned(), Some(number))]);
        Ok(())
    }

    pub(super) fn open(&mut self, number: Number) -> Result<(), Refused> {
        self.inode_mut(number)?.open += 1;
        Ok(())
    }

    pub(super) fn close(&mut self, number: Number) {
        if let Some(inode) = self.inodes.get_mut(&number) {
            inode.open = inode.open.saturating_sub(1);
        }
    }

    pub(super) fn sync_file(&mut self, number: Number, sync: Sync) -> Result<(), Refused> {
        let commit = self.commit;
        let inode = self.inode_mut(number)?;
        if let Kind::File(contents) = &mut inode.kind {
            contents.sync();
        }
        let waits_for = match sync {
            Sync::Data => inode.resized_in,
            Sync::All => inode.changed_in,
        };
        // One that is over is on the disk.
        if self.names == Names::Ext4 && waits_for == commit {
            self.commit_journal();
        }
        Ok(())
    }

    /// An fsync that fails.
    pub(super) fn fail_sync(&mut self, number: Number) -> Result<(), Refused> {
        if let Kind::File(contents) = &mut self.inode_mut(number)?.kind {
            contents.fail_sync();
        }
        Ok(())
    }

    /// Whether an inode has this name, in whatever directory.
    pub(super) fn is_named(&self, number: Number, name: &OsStr) -> bool {
        self.inodes.keys().any(|directory| self.lookup(*directory, name) == Ok(number))
    }

    /// An fsync of a directory.
    pub(super) fn sync_directory(&mut self, number: Number) -> Result<(), Refused> {
        self.entries(number)?;
        match self.names {
            Names::Ext4 => self.commit_journal(),
            Names::Strict => {
                let (synced, others) = std::mem::take(&mut self.unsynced)
                    .into_iter()
                    .partition(|change| change.iter().any(|(directory, ..)| *directory == number));
                self.unsynced = others;
                self.settle(synced);
            }
        }
        Ok(())
    }

    /// Both images become what is on the disk after the power was lost.
    pub(super) fn lose_power(&mut self, loss: Loss, random: &mut StdRng) {
        let probability = random.random_range(0.1..0.9);
        let parts = |bytes| Kept::Parts { bytes, probability };
        let (data, names_kept) = match loss {
            Loss::All => (Kept::Nothing, 0.0),
            Loss::Pages => (parts(PAGE_BYTES), 1.0),
            Loss::Sectors => (parts(SECTOR_BYTES), 1.0),
            Loss::Names => (Kept::Everything, probability),
        };
        let mut unsynced = std::mem::take(&mut self.unsynced);
        match self.names {
            // The journal is written in order.
            Names::Ext4 if loss == Loss::Names => {
                unsynced.truncate(random.random_range(0..=unsynced.len()));
            }
            _ => unsynced.retain(|_| random.random_bool(names_kept)),
        }
        self.settle(unsynced);
        for inode in self.inodes.values_mut() {
            inode.open = 0;
            match &mut inode.kind {
                Kind::File(contents) => contents.lose_power(data, random),
                Kind::Directory { now, durable } => now.clone_from(durable),
            }
        }
        self.commit += 1;
        self.forget_unreachable();
    }

    /// Writes the files that are there now into a real directory.
    pub(super) fn save(&self, directory: Number, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)?;
        let entries = self.entries(directory).into_iter().flatten();
        for (name, number) in entries {
            let path = path.join(name);
            match self.file(*number) {
                Ok(contents) => File::create(&path)?
                    .write_all(&contents.read(0, usize::try_from(contents.len()).unwrap_or(usize::MAX)))?,
                Err(_) => self.save(*number, &path)?,
            }
        }
        Ok(())
    }

    fn add(&mut self, permissions: u16, kind: Kind) -> Number {
        let number = self.next;
        self.next += 1;
        let inode = Inode {
            permissions,
            modified: SystemTime::now(),
            kind,
            open: 0,
            resized_in: self.commit,
            changed_in: self.commit,
        };
        self.inodes.insert(number, inode);
        number
    }

    fn create(&mut self, parent: Number, name: &OsStr, mode: u16, kind: Kind) -> Result<Number, Refused> {
        match self.lookup(parent, name) {
            Err(Refused::Missing) => {}
            Ok(_) => return Err(Refused::Exists),
            Err(refused) => return Err(refused),
        }
        let number = self.add(mode, kind);
        self.change_names(vec![(parent, name.to_owned(), Some(number))]);
        Ok(number)
    }

    fn change_names(&mut self, change: Change) {
        for (directory, name, number) in &change {
            if let Some(named) = number.and_then(|number| self.inodes.get_mut(&number)) {
                named.changed_in = self.commit;
            }
            if let Some(Inode { kind: Kind::Directory { now, .. }, modified, .. }) =
                self.inodes.get_mut(directory)
            {
                let before = assign(now, name, *number);
                self.removed |= before.is_some();
                *modified = SystemTime::now();
            }
        }
        self.unsynced.push_back(change);
    }

    /// A commit of ext4's journal: it holds all that was changed before, of whatever file.
    fn commit_journal(&mut self) {
        self.commit += 1;
        let unsynced = std::mem::take(&mut self.unsynced);
        self.settle(unsynced);
    }

    /// Makes changes durable, in their order.
    fn settle(&mut self, changes: VecDeque<Change>) {
        for (directory, name, number) in changes.into_iter().flatten() {
            if let Some(Inode { kind: Kind::Directory { durable, .. }, .. }) = self.inodes.get_mut(&directory)
            {
                assign(durable, &name, number);
            }
        }
        if std::mem::take(&mut self.removed) {
            self.forget_unused();
        }
    }

    /// Drops the inodes that are neither open nor named in any image.
    fn forget_unused(&mut self) {
        let mut used = BTreeSet::from([ROOT]);
        used.extend(self.unsynced.iter().flatten().filter_map(|(.., number)| *number));
        for inode in self.inodes.values() {
            if let Kind::Directory { now, durable } = &inode.kind {
                used.extend(now.values().chain(durable.values()));
            }
        }
        self.inodes.retain(|number, inode| {
            let keep = inode.open > 0 || used.contains(number);
            // Looked at again when it is closed and something else was removed.
            self.removed |= keep && !used.contains(number);
            keep
        });
    }

    /// Drops what no path leads to.
    fn forget_unreachable(&mut self) {
        let mut found = BTreeSet::new();
        let mut next = vec![ROOT];
        while let Some(number) = next.pop() {
            if found.insert(number) {
                next.extend(self.entries(number).into_iter().flat_map(BTreeMap::values));
            }
        }
        self.inodes.retain(|number, _| found.contains(number));
    }
}

fn directory() -> Kind {
    Kind::Directory { now: BTreeMap::new(), durable: BTreeMap::new() }
}

fn assign(names: &mut BTreeMap<OsString, Number>, name: &OsStr, number: Option<Number>) -> Option<Number> {
    match number {
        Some(number) => names.insert(name.to_owned(), number),
        None => names.remove(name),
    }
}
