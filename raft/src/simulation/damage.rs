//! Damages the files of running and stopped nodes, and tracks which values have a copy left.
//!
//! Damage that the promises exclude is avoided: the loss of both copies of a node's identity or log
//! metadata, and damage that looks like a torn write or like the next release's manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use hearthdb_storage::log::simulated::synced_end_offset;

use crate::simulation::cluster::{Cluster, Name, value_of};
use crate::simulation::history::Files;
use crate::simulation::rng::{choose, random_below};

/// Parts of file names. One is chosen first, so that each type of file is hit often.
const TARGETS: [&str; 9] =
    [".wal", ".wal", "values-", "values-", "values-", "journal-", "manifest", "log", ""];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    Flipped,
    Zeroed,
    Shortened,
    Removed,
}

/// Something that a node may lose only once between two starts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Redundancy {
    Identity,
    /// The knowledge of where the log ends.
    LogEnd,
}

pub(super) struct DiskDamage {
    cluster: Rc<Cluster>,
    /// The node, the number of its starts, and what it has lost since the last one.
    used: BTreeSet<(Name, u64, Redundancy)>,
    /// For each damaged value, the nodes that had a durable copy after its last damage.
    remaining_copies: BTreeMap<u64, Vec<Name>>,
}

impl DiskDamage {
    pub(super) fn new(cluster: Rc<Cluster>) -> Self {
        Self { cluster, used: BTreeSet::new(), remaining_copies: BTreeMap::new() }
    }

    fn may_lose(&mut self, name: Name, redundancy: Redundancy) -> bool {
        let starts = self.cluster.node(name).starts;
        starts > 0 && self.used.insert((name, starts, redundancy))
    }

    /// Reverts the log metadata of a stopped node to its last sync, as a power loss does.
    pub(super) fn lose_page_cache(&mut self, name: Name, now: Duration) {
        if self.may_lose(name, Redundancy::LogEnd) {
            let dir = self.cluster.data_dir(name);
            fs::copy(dir.join("log/.metadata"), dir.join("log-metadata")).unwrap();
            self.cluster.world.record_event(now, format_args!("{name} loses its page cache"));
        }
    }

    pub(super) fn damage_a_file(&mut self, name: Name, now: Duration) {
        let dir = self.cluster.data_dir(name);
        let files = list_files(&dir, choose(&TARGETS));
        if files.is_empty() || self.cluster.node(name).starts == 0 {
            return;
        }
        let path = choose(&files);
        let file = path.strip_prefix(&dir).unwrap().to_str().unwrap();
        let mut bytes = fs::read(&path).unwrap();
        let written_len = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
        let offset = random_below(written_len as u64);
        let damage = choose(&[Damage::Flipped, Damage::Zeroed, Damage::Shortened, Damage::Removed]);
        let looks_torn = file.ends_with(".wal")
            && matches!(damage, Damage::Zeroed | Damage::Shortened)
            && synced_end_offset(&path).is_some_and(|end| offset >= end);
        let is_excluded = if file.contains("identity") {
            !dir.join("log/.identity").exists() || !self.may_lose(name, Redundancy::Identity)
        } else {
            (looks_torn || file.contains("metadata")) && !self.may_lose(name, Redundancy::LogEnd)
        };
        let looks_newer = file.ends_with("manifest") && (damage, offset) == (Damage::Flipped, 7);
        if is_excluded || looks_newer || bytes.is_empty() {
            return;
        }

        let before = intact_values(&dir);
        let at = usize::try_from(offset).unwrap();
        match damage {
            Damage::Flipped => bytes[at] ^= 1 << random_below(8),
            Damage::Zeroed => bytes[at..written_len.min(at + choose(&[512, 1 << 20]))].fill(0),
            Damage::Shortened => bytes.truncate(at),
            Damage::Removed => fs::remove_file(&path).unwrap(),
        }
        if damage != Damage::Removed {
            fs::write(&path, bytes).unwrap();
        }
        self.cluster.node(name).is_damaged = true;
        self.cluster.world.record_event(now, format_args!("{name}: {file} is {damage:?} at {at}"));
        self.count_copies(&(&before - &intact_values(&dir)));
    }

    /// Returns the node's newest log segment and its synced size.
    pub(super) fn log_end(&self, name: Name) -> Option<(PathBuf, u64)> {
        let path = list_files(&self.cluster.data_dir(name), ".wal").pop()?;
        synced_end_offset(&path).map(|offset| (path, offset))
    }

    /// Zeroes the log of a stopped node from an earlier [`DiskDamage::log_end`].
    pub(super) fn lose_log_end(
        &mut self,
        name: Name,
        (path, offset): (PathBuf, u64),
        now: Duration,
    ) {
        if let Ok(mut bytes) = fs::read(&path)
            && self.may_lose(name, Redundancy::LogEnd)
        {
            bytes[usize::try_from(offset).unwrap()..].fill(0);
            fs::write(path, bytes).unwrap();
            self.cluster.node(name).is_damaged = true;
            self.cluster
                .world
                .record_event(now, format_args!("{name} loses its log from {offset}"));
        }
    }

    /// Corrupts an old value on every node but `survivor`, which independent damage rarely does.
    pub(super) fn leave_one_copy(&mut self, survivor: Name, now: Duration) {
        let key = 2 * random_below(15);
        let value = value_of(key);
        for name in self.cluster.nodes.borrow().keys().filter(|name| **name != survivor) {
            for path in list_files(&self.cluster.data_dir(name), "values-") {
                let mut bytes = fs::read(&path).unwrap();
                if let Some(at) = bytes.windows(value.len()).position(|it| it == value.as_bytes()) {
                    bytes[at] ^= 1;
                    fs::write(path, bytes).unwrap();
                }
            }
        }
        self.cluster.world.record_event(now, format_args!("only {survivor} keeps value {key}"));
        self.count_copies(&[key].into());
    }

    /// Records which nodes still have the values of `keys` in a checkpoint.
    fn count_copies(&mut self, keys: &BTreeSet<u64>) {
        self.remaining_copies.extend(keys.iter().map(|key| (*key, Vec::new())));
        let acknowledged = self.cluster.acknowledged.borrow();
        for (name, node) in self.cluster.nodes.borrow().iter() {
            for key in keys.intersection(&intact_values(&self.cluster.data_dir(name))) {
                if acknowledged.get(key).is_some_and(|it| *it <= node.internals.checkpoint_index) {
                    self.remaining_copies.entry(*key).or_default().push(name);
                }
            }
        }
    }

    /// Returns the keys whose values were left on no current member.
    pub(super) fn destroyed_keys(&self) -> BTreeSet<u64> {
        let is_destroyed = |nodes: &[Name]| !nodes.iter().any(|name| self.cluster.is_member(name));
        let copies = self.remaining_copies.iter();
        copies.filter(|(_, nodes)| is_destroyed(nodes)).map(|(key, _)| *key).collect()
    }
}

/// Lists the files under `dir` whose names contain `part`, in a reproducible order.
fn list_files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            files.extend(list_files(&entry.path(), part));
        } else if name.contains(part) && name != "ballast" {
            files.push(entry.path());
        }
    }
    files.sort();
    files
}

/// Reads the files under `dir`, except for the ballast.
pub(super) fn read_files(dir: &Path) -> Files {
    let read = |path: PathBuf| (path.strip_prefix(dir).unwrap().into(), fs::read(path).unwrap());
    list_files(dir, "").into_iter().map(read).collect()
}

/// Returns the keys whose complete values are in a value file under `dir`.
fn intact_values(dir: &Path) -> BTreeSet<u64> {
    let mut keys = BTreeSet::new();
    for path in list_files(dir, "values-") {
        keys.extend(fs::read(path).unwrap().split(|byte| *byte == b'<').filter_map(|rest| {
            let key: u64 = str::from_utf8(rest.get(..6)?).ok()?.parse().ok()?;
            (key.is_multiple_of(2) && rest.starts_with(&value_of(key).as_bytes()[1..]))
                .then_some(key)
        }));
    }
    keys
}
