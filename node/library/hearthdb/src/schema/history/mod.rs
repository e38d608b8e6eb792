//! The builds of the application that a cluster has seen, and the rules that say which are stale.
//!
//! A *release* is a version with its declarations, and a *build* is an executable of a release. Each
//! release must read what its neighbours write, so one later release is a rolling upgrade or a rollback.
//! A release is *stale* if two later ones count, and its declarations differ from those of the newest
//! two. A release counts from its start until every running member has gone back to the one before it.
//!
//! | Started, in this order | Stale |
//! |---|---|
//! | 1, 2, 3 | 1 |
//! | 1, 2, 1, 3 | None |
//! | 1, 2, 1, 3, 4 | 1 and 2 |
//!
//! Backfills apply the same rules to builds, because a program may change without a new version or
//! new declarations.

use std::collections::{BTreeSet, HashMap, HashSet};

use hearthdb_model::keys::BUILDS_KEY;
use hearthdb_store::Key;
use hearthdb_store::schema::TableNames;
use serde::{Deserialize, Serialize};

/// The builds, oldest first. They have their own key, because release 0.7.0 rewrites `hearth/releases`
/// without the fields that it does not know.
pub(crate) const BUILDS: Key<Vec<Build>> = Key::new(BUILDS_KEY);
/// A build that has been dropped counts as new. Each transaction of a backfill decodes the list.
const BUILDS_MAX: usize = 1000;
/// Maximum number of releases that keep their [names](Build::names), and the size of those together.
const DESCRIBED_RELEASES_MAX: usize = 16;
const NAMES_BYTES_MAX: usize = 256 << 10;

/// What tells one program from another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) version: String,
    /// The hash of the declarations outside the setup. `None` if Hearth 0.7.0 or earlier has recorded
    /// the version.
    pub(super) declarations: Option<String>,
    /// The hash of the declarations after the setup. `None` until that has run.
    pub(super) all_declarations: Option<String>,
    pub(super) executable: Option<String>,
}

/// What the rules are applied to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Release,
    Build,
}

impl Identity {
    fn declaration_hashes(&self) -> [Option<&str>; 2] {
        [self.declarations.as_deref(), self.all_declarations.as_deref()]
    }

    fn has_declarations_of(&self, other: &Self) -> bool {
        self.declarations.is_some() && self.declaration_hashes() == other.declaration_hashes()
    }

    /// Returns a value that is equal for the same release, or the same build.
    fn key(&self, unit: Unit) -> (&str, [Option<&str>; 2], Option<&str>) {
        let executable = self.executable.as_deref().filter(|_| unit == Unit::Build);
        (&self.version, self.declaration_hashes(), executable)
    }

    fn is_same(&self, other: &Self, unit: Unit) -> bool {
        self.key(unit) == other.key(unit)
    }

    /// Returns whether nothing tells the two apart before their setups have run.
    fn begins_like(&self, other: &Self, unit: Unit) -> bool {
        self.version == other.version
            && self.declarations == other.declarations
            && (unit == Unit::Release || self.executable == other.executable)
    }
}

/// An entry of [`BUILDS`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Build {
    identity: Identity,
    /// Whether it has served, or its backfills have changed a row. Until then, it does not count.
    has_started: bool,
    is_release_rolled_back: bool,
    is_build_rolled_back: bool,
    /// The IDs of the members on which it was the last to start.
    members: BTreeSet<u64>,
    /// What all builds of its release know, in one of them. Hearth 0.8.0 drops it when it writes the list. A
    /// release without it may know anything.
    #[serde(default, skip_serializing_if = "TableNames::is_empty")]
    names: TableNames,
}

impl Build {
    fn counts(&self, unit: Unit) -> bool {
        let is_rolled_back = match unit {
            Unit::Release => self.is_release_rolled_back,
            Unit::Build => self.is_build_rolled_back,
        };
        self.has_started && !is_rolled_back
    }
}

/// Returns what each release that is listed after `own` knows, even one that has been rolled back, whose
/// rows remain. A release that is not listed is the newest.
pub(super) fn later_releases(builds: &[Build], own: &Identity) -> Vec<TableNames> {
    let own = resolve(builds, own);
    let is_own = |build: &Build| build.identity.is_same(&own, Unit::Release);
    let position = builds.iter().position(is_own).unwrap_or(builds.len());
    let (earlier, later) = builds.split_at(position);
    let earlier_releases =
        HashSet::<_>::from_iter(earlier.iter().map(|build| build.identity.key(Unit::Release)));
    let is_new = |build: &&Build| {
        !is_own(build) && !earlier_releases.contains(&build.identity.key(Unit::Release))
    };
    let is_out_of_order = follows_higher_version(builds, &own.version);
    let is_ahead =
        |build: &&Build| is_out_of_order && is_higher(&build.identity.version, &own.version);
    let mut releases = HashMap::<_, TableNames>::new();
    for build in later.iter().filter(is_new).chain(builds.iter().filter(is_ahead)) {
        add_names(releases.entry(build.identity.key(Unit::Release)).or_default(), &build.names);
    }
    releases.into_values().collect()
}

fn add_names(names: &mut TableNames, more: &TableNames) {
    for (prefix, table) in more {
        names.entry(prefix.clone()).or_default().extend(table);
    }
}

/// Recognizes an old release that starts in a cluster for the first time. Only the preceding version counts,
/// so that a program can begin another numbering.
fn follows_higher_version(builds: &[Build], version: &str) -> bool {
    let versions = builds.iter().map(|build| build.identity.version.as_str());
    let previous = versions.take_while(|other| *other != version).last();
    previous.is_some_and(|previous| is_higher(previous, version))
}

/// Returns false unless both versions are numbers such as `1.2.3`.
fn is_higher(version: &str, other: &str) -> bool {
    let numbers = |version: &str| {
        version.split('.').map(|part| part.parse().ok()).collect::<Option<Vec<u64>>>()
    };
    numbers(version).zip(numbers(other)).is_some_and(|(version, other)| version > other)
}

/// Assumes that a setup which has yet to run declares what it did in the same build, or else in the
/// latest build that begins like it.
fn resolve(builds: &[Build], own: &Identity) -> Identity {
    let latest = |unit| builds.iter().rfind(|build| build.identity.begins_like(own, unit));
    let mut own = own.clone();
    if own.all_declarations.is_none()
        && let Some(build) = latest(Unit::Build).or_else(|| latest(Unit::Release))
    {
        own.all_declarations.clone_from(&build.identity.all_declarations);
    }
    own
}

/// The value of [`BUILDS`], with the versions that only `hearth/releases` has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct History {
    pub(super) builds: Vec<Build>,
}

impl History {
    /// `versions` are those of `hearth/releases`, in its order.
    pub(super) fn new<'a>(mut builds: Vec<Build>, versions: impl Iterator<Item = &'a str>) -> Self {
        let mut seen = HashSet::new();
        let versions = Vec::from_iter(versions.filter(|version| seen.insert(*version)));
        let known = HashSet::<&str>::from_iter(builds.iter().map(|it| &*it.identity.version));
        // A version before a known one has been dropped from a full list.
        let last_known = versions.iter().rposition(|version| known.contains(version));
        for version in &versions[last_known.map_or(0, |position| position + 1)..] {
            let identity = Identity { version: (*version).to_owned(), ..Identity::default() };
            builds.push(Build { identity, has_started: true, ..Build::default() });
        }
        Self { builds }
    }

    /// Returns the releases or builds that count, oldest first, with their positions.
    fn counting(&self, unit: Unit) -> Vec<(usize, &Identity)> {
        let mut seen = HashSet::new();
        let builds = self.builds.iter().enumerate().filter(|(_, build)| build.counts(unit));
        let identities = builds.map(|(position, build)| (position, &build.identity));
        identities.filter(|(_, identity)| seen.insert(identity.key(unit))).collect()
    }

    fn last_of_version(&self, version: &str) -> Option<usize> {
        self.builds.iter().rposition(|build| build.identity.version == version)
    }

    /// A build of a stale release is stale too. A program that is not listed has the place of its
    /// version, so that rebuilding an old one does not make it new.
    pub(super) fn is_stale(&self, own: &Identity, unit: Unit) -> bool {
        let own = resolve(&self.builds, own);
        let is_stale_as = |unit| {
            let position = self.builds.iter().position(|build| build.identity.is_same(&own, unit));
            let of_version = self.last_of_version(&own.version).filter(|_| unit == Unit::Release);
            let [.., (second_position, second), (_, newest)] = self.counting(unit)[..] else {
                return false;
            };
            position.or(of_version).is_some_and(|position| position < second_position)
                && !own.has_declarations_of(second)
                && !own.has_declarations_of(newest)
        };
        is_stale_as(Unit::Release) || is_stale_as(unit)
    }

    /// Returns whether neither a later version, nor a later build with other declarations, has started.
    pub(super) fn owns_catalog(&self, own: &Identity) -> bool {
        let started = self.builds.iter().filter(|build| build.has_started);
        let started = started.map(|build| &build.identity);
        let mut seen = HashSet::new();
        let versions = started.clone().map(|other| &other.version).filter(|it| seen.insert(*it));
        let mut later_builds = started.skip_while(|other| *other != own);
        versions.last() == Some(&own.version)
            && later_builds.all(|other| other.has_declarations_of(own))
    }

    /// Returns whether `own` is, as far as it is known, the last build that has started on `member`.
    pub(super) fn is_restart(&self, own: &Identity, member: u64) -> bool {
        self.builds.iter().any(|build| {
            build.members.contains(&member) && build.identity.begins_like(own, Unit::Build)
        })
    }

    pub(super) fn has_started(&self, own: &Identity) -> bool {
        self.builds.iter().any(|build| build.identity == *own && build.has_started)
    }

    pub(super) fn is_rolled_back(&self, own: &Identity) -> bool {
        self.builds.iter().any(|build| {
            build.identity == *own && (build.is_release_rolled_back || build.is_build_rolled_back)
        })
    }

    /// Returns whether the members have last started different builds.
    pub(super) fn is_mixed(&self) -> bool {
        self.builds.iter().filter(|build| !build.members.is_empty()).count() > 1
    }

    /// Gives `own` a place, which is the last until it has started. Returns that place.
    pub(super) fn list(&mut self, own: &Identity) -> usize {
        let resolved = resolve(&self.builds, own);
        let before_setup = Identity { all_declarations: None, ..own.clone() };
        let find = |identity: &Identity| self.builds.iter().position(|it| it.identity == *identity);
        let undeclared = self.last_of_version(&own.version);
        let undeclared =
            undeclared.filter(|last| self.builds[*last].identity.declarations.is_none());
        let provisional = find(&before_setup);
        let position = match (find(&resolved), provisional.or(undeclared)) {
            (Some(position), _) => position,
            (None, Some(position)) => {
                self.builds[position].identity = own.clone();
                position
            }
            (None, None) => {
                while self.builds.len() >= BUILDS_MAX {
                    self.builds.remove(self.least_needed());
                }
                self.builds.push(Build { identity: own.clone(), ..Build::default() });
                self.builds.len() - 1
            }
        };
        if self.builds[position].has_started {
            return position;
        }
        self.builds[position..].rotate_left(1);
        self.builds.len() - 1
    }

    /// Lists `own`, and records what it knows. Only the latest releases keep that.
    pub(super) fn describe(&mut self, own: &Identity, names: &TableNames) {
        let position = self.list(own);
        let own = self.builds[position].identity.clone();
        let is_holder =
            |it: &Build| it.identity.is_same(&own, Unit::Release) && !it.names.is_empty();
        let holder = self.builds.iter().position(is_holder).unwrap_or(position);
        add_names(&mut self.builds[holder].names, names);
        let mut bytes: usize = 0;
        let described = self.builds.iter_mut().rev().filter(|build| !build.names.is_empty());
        for (later, build) in described.enumerate() {
            let json = serde_json::to_vec(&build.names);
            bytes = bytes.saturating_add(json.map_or(usize::MAX, |json| json.len()));
            if later >= DESCRIBED_RELEASES_MAX || bytes > NAMES_BYTES_MAX {
                build.names.clear();
            }
        }
    }

    /// Returns whether the release of `own` has started before, and another one since.
    pub(super) fn is_return(&self, own: &Identity) -> bool {
        let started = self.builds.iter().filter(|build| build.has_started);
        let is_own = |build: &Build| build.identity.is_same(own, Unit::Release);
        started.skip_while(|build| !is_own(build)).any(|build| !is_own(build))
    }

    /// Returns the position of the oldest rebuild, or else of the oldest release. The first build of a
    /// release is its place in the order.
    fn least_needed(&self) -> usize {
        let mut seen = HashSet::new();
        let mut releases = self.builds.iter().map(|build| build.identity.key(Unit::Release));
        releases.position(|release| !seen.insert(release)).unwrap_or(0)
    }

    /// Records that `own` runs on `member`, so that it counts, even after a rollback.
    pub(super) fn start(&mut self, own: &Identity, member: u64) {
        let position = self.list(own);
        let own = self.builds[position].identity.clone();
        for build in &mut self.builds {
            build.members.remove(&member);
            build.is_release_rolled_back &= !build.identity.is_same(&own, Unit::Release);
        }
        let build = &mut self.builds[position];
        build.has_started = true;
        build.is_build_rolled_back = false;
        build.members.insert(member);
    }

    /// Forgets the members that have been removed.
    pub(super) fn retain_members(&mut self, members: &BTreeSet<u64>) {
        for build in &mut self.builds {
            build.members.retain(|member| members.contains(member));
        }
    }

    /// Stops counting the newest release, and the newest build, if all members that are not `down`
    /// have gone back to the declarations before it.
    pub(super) fn detect_rollback(&mut self, down: &BTreeSet<u64>) {
        for unit in [Unit::Release, Unit::Build] {
            let [.., (_, previous), (_, newest)] = self.counting(unit)[..] else { continue };
            let running = self.builds.iter().filter(|build| !build.members.is_subset(down));
            let running = Vec::from_iter(running.map(|build| &build.identity));
            let has_gone_back =
                |own: &&Identity| own.has_declarations_of(previous) && !own.is_same(newest, unit);
            if running.is_empty() || !running.iter().all(has_gone_back) {
                continue;
            }
            let newest = newest.clone();
            for build in self.builds.iter_mut().filter(|it| it.identity.is_same(&newest, unit)) {
                match unit {
                    Unit::Release => build.is_release_rolled_back = true,
                    Unit::Build => build.is_build_rolled_back = true,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
