//! Records the releases that have served the application, and the catalog of their tables.
//!
//! Both are ordinary rows, so a backup restores them together with the data that they describe.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use hearthdb_api::tables::TableInfo;
use hearthdb_model::keys::RELEASES_KEY;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::{Code, Error, Key, Result, Transaction};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::schema::guard::{ReleaseGuard, has_history, read_history, write_history};
use crate::schema::history::Unit;
use crate::schema::{Schema, Step, catalog};

/// The latest builds that have passed the row check, in the order of their first start. The nodes of
/// Hearth 0.7.0 take the order of the versions from it.
pub(super) const RELEASES: Key<Vec<ReleaseRecord>> = Key::new(RELEASES_KEY);
const RELEASES_MAX: usize = 1000;
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The beginning of an executable has its build ID, the linker's hash of all of it. Without one, it still
/// has the sizes of the segments, and the relocations, whose addresses any change of the code shifts. Its end
/// has anything that was appended after linking.
const EXECUTABLE_END_BYTES: u64 = 1 << 20;

pub(crate) static EXECUTABLE_HASH: LazyLock<Option<u64>> = LazyLock::new(|| {
    let warn = |error: &io::Error| {
        tracing::warn!(%error, "cannot read the executable, so only a new version has its rows checked");
    };
    hash_executable().inspect_err(warn).ok()
});

fn hash_executable() -> io::Result<u64> {
    // The first also works after the file has been replaced.
    hash_file(File::open("/proc/self/exe").or_else(|_| File::open(std::env::current_exe()?))?)
}

fn hash_file(mut file: File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let mut ends = Vec::new();
    for start in [0, length.saturating_sub(EXECUTABLE_END_BYTES)] {
        file.seek(SeekFrom::Start(start))?;
        (&file).take(EXECUTABLE_END_BYTES).read_to_end(&mut ends)?;
    }
    let mut hasher = DefaultHasher::new();
    (length, ends).hash(&mut hasher);
    Ok(hasher.finish())
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReleaseRecord {
    pub(super) version: String,
    /// Of the executable and its declarations. Many programs never change their version, and no
    /// declaration reveals that a nested field has become required. Empty if the release has not passed the
    /// row check.
    hash: String,
}

impl ReleaseRecord {
    /// Returns a record that only gives `version` a place in the order.
    pub(super) fn unchecked(version: &str) -> Self {
        Self { version: version.to_owned(), hash: String::new() }
    }

    /// Without a hash, any record of the same version will do.
    fn is_in(&self, releases: &[Self]) -> bool {
        let has_hash = |other: &Self| self.hash.is_empty() || other.hash == self.hash;
        releases.iter().any(|other| other.version == self.version && has_hash(other))
    }
}

/// The program that this node runs.
pub(super) struct Release {
    record: ReleaseRecord,
    /// By prefix.
    tables: BTreeMap<String, TableInfo>,
    guard: ReleaseGuard,
}

impl Release {
    pub(super) fn new(schema: &Schema, guard: ReleaseGuard) -> Self {
        // Only the same executable must get the same result, so the algorithm may change.
        let mut hasher = DefaultHasher::new();
        guard.identity().hash(&mut hasher);
        for table in &schema.tables {
            (&table.prefix, &table.type_name, &table.info.columns).hash(&mut hasher);
        }
        for step in &schema.steps {
            match step {
                Step::Index(Ok(index)) => index.definition.name().hash(&mut hasher),
                Step::Index(Err(_)) => {}
                Step::Backfill(backfill) => (backfill.name, backfill.type_id).hash(&mut hasher),
            }
        }
        let hash = format!("{:016x}", hasher.finish());
        // The schema has been validated.
        let tables = catalog::entries(&schema.tables, &schema.annotations).unwrap_or_default();
        Self { record: ReleaseRecord { version: guard.version.to_owned(), hash }, tables, guard }
    }

    /// Returns a release whose record only gives its version a place in the order.
    pub(super) fn without_row_check(mut self) -> Self {
        self.record.hash.clear();
        self
    }

    /// Returns whether this release is listed. If this node's copy says so, it needs no quorum. After an
    /// error, the row check is only repeated.
    pub(super) async fn is_recorded(&self) -> bool {
        let store = &self.guard.store;
        for get in [store.get(RELEASES).local(), store.get(RELEASES)] {
            if matches!(get.await, Ok(Some(entry)) if self.record.is_in(&entry.value)) {
                return true;
            }
        }
        false
    }

    /// Records a release that declares no table, if earlier ones are listed, because it counts against
    /// them too. An application that has never declared a table gets no keys.
    pub(super) async fn record_without_tables(node: Arc<NodeState>, guard: ReleaseGuard) {
        let is_admitted = node.hosted.health.wait_for_admission().await;
        if is_admitted && node.store.get().is_some_and(|raft| has_history(raft)) {
            let record = ReleaseRecord::unchecked(guard.version);
            Self { record, tables: BTreeMap::new(), guard }.maintain(&node).await;
        }
    }

    /// Does not hold up the node if that fails, as on a full store.
    pub(super) async fn record(&self) {
        if let Err(error) = self.write().await {
            tracing::warn!(%error, "cannot record this release yet; a restart would check it again");
        }
    }

    /// Records the release, keeps it counting while it runs here, and reports when it becomes stale.
    pub(super) async fn maintain(self, node: &NodeState) {
        while node.supervisor.must_restart("release record", self.follow(node)).await {}
    }

    async fn follow(&self, node: &NodeState) {
        if !node.hosted.health.wait_for_admission().await {
            return;
        }
        let keep_recorded = async {
            self.write_until_done().await;
            while self.guard.wait_until_rolled_back().await {
                self.write_until_done().await;
            }
        };
        tokio::join!(keep_recorded, self.guard.wait_until_stale(Unit::Release));
    }

    async fn write_until_done(&self) {
        while let Err(error) = self.write().await {
            tracing::debug!(%error, "cannot record this release and its tables yet");
            sleep(RETRY_DELAY).await;
        }
    }

    async fn write(&self) -> Result<()> {
        let members = self.guard.members().await?;
        let tables = self.tables.clone();
        let record = self.record.clone();
        let guard = self.guard.clone();
        let transaction = self.guard.store.transact(async move |tx| {
            let stored = read_history(tx).await?;
            let mut history = stored.clone();
            history.start(&guard.identity(), members.own_id);
            members.detect_rollback(&mut history);
            write_history(tx, &stored, &history);
            if guard.owns_catalog(&history) {
                catalog::update(tx, &tables).await?;
            }
            add_release(tx, record).await
        });
        transaction.await
    }
}

pub(super) async fn add_release(tx: &Transaction, record: ReleaseRecord) -> Result<()> {
    let mut releases = tx.get(RELEASES).await.map_err(with_remedy)?.unwrap_or_default();
    if !record.is_in(&releases) {
        while releases.len() >= RELEASES_MAX {
            releases.remove(least_needed(&releases));
        }
        releases.push(record);
        tx.replace(RELEASES, &releases);
    }
    Ok(())
}

/// Returns the position of the oldest rebuild, or else of the oldest version. The first record of a
/// version is its place in the order, whereas a later one only saves a row check.
fn least_needed(releases: &[ReleaseRecord]) -> usize {
    let mut seen = BTreeSet::new();
    releases.iter().position(|record| !seen.insert(&record.version)).unwrap_or(0)
}

/// Explains an error in reading a list of releases. An invalid one is not replaced by an empty one, with
/// which a stale release would count as new.
pub(super) fn with_remedy(error: Error) -> Error {
    if error.code() != Code::UnexpectedValue {
        return error;
    }
    let detail = "the key hearth/releases or hearth/releases/builds is not a list of releases, so no \
        release starts and no backfill runs. Put back a value from its history, as from \
        `hearth kv history hearth/releases`, or delete both keys to forget the releases";
    Error::new(Code::UnexpectedValue, detail).with_cause(error)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn executables_with_other_appended_data_are_other_builds() {
        let [first, again, second] = [1, 1, 2].map(|appended| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&[&vec![0; 3 << 20][..], &[appended]].concat()).unwrap();
            hash_file(file).unwrap()
        });
        assert!(first == again && first != second);
    }
}
