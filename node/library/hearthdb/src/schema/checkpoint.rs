//! Remembers the revision up to which the defaults of an index are stored, so that a restart reads only
//! the rows that were written later.
//!
//! Whether a row lacks a default depends only on that row and on the build. A backfill of the application
//! may depend on anything, and so has no checkpoint.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash, Hasher};

use hearthdb_store::schema::Defaults;
use hearthdb_store::{Code, Key, Result, Store, Table};

use crate::schema::guard::ReleaseGuard;

/// By index: the hashes of some builds, each with its revision.
const CHECKPOINTS: Table<Vec<(String, u64)>> = Table::new("hearth/releases/defaults/");
/// A build that has been dropped reads the whole table again.
const BUILDS_MAX: usize = 8;

pub(super) struct Checkpoint {
    key: Key<Vec<(String, u64)>>,
    build: String,
    store: Store,
}

impl Checkpoint {
    pub(super) fn new(index: &str, defaults: &Defaults, guard: &ReleaseGuard) -> Self {
        // Only the same executable must get the same result, so the algorithm may change.
        let mut hasher = DefaultHasher::new();
        (guard.identity(), defaults.type_name).hash(&mut hasher);
        let build = format!("{:016x}", hasher.finish());
        Self { key: CHECKPOINTS.key(index), build, store: guard.store.clone() }
    }

    /// Returns 0 if this build has none.
    pub(super) async fn load(&self) -> Result<u64> {
        let entry = match self.store.get(&self.key).await {
            // Any client may have overwritten the key.
            Err(error) if error.code() == Code::UnexpectedValue => None,
            result => result?,
        };
        let Some(entry) = entry else { return Ok(0) };
        // A later revision than that of the key has been copied from another cluster.
        let own =
            entry.value.iter().find(|(build, it)| *build == self.build && *it < entry.revision);
        Ok(own.map_or(0, |(_, revision)| *revision))
    }

    /// A failure only makes the next start read more rows.
    pub(super) async fn save(&self, revision: u64) {
        let key = self.key.clone();
        let own = self.build.clone();
        let saved = self.store.transact(async move |tx| -> Result<()> {
            let mut builds = match tx.get(&key).await {
                Err(error) if error.code() == Code::UnexpectedValue => Vec::new(),
                result => result?.unwrap_or_default(),
            };
            builds.retain(|(build, _)| *build != own);
            builds.push((own, revision));
            builds.sort_by_key(|(_, revision)| Reverse(*revision));
            builds.truncate(BUILDS_MAX);
            tx.replace(&key, &builds);
            Ok(())
        });
        if let Err(error) = saved.await {
            tracing::debug!(%error, "cannot record that the defaults are stored");
        }
    }
}
