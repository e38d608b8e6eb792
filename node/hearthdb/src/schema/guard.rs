//! Keeps an old release from undoing the work of a newer one.
//!
//! Each release must read what its neighbours write, so one newer version is a rolling upgrade or a
//! rollback. After two, a release is *stale*: its backfills might derive a column from one that has been
//! abandoned. With the versions `b`, `a` and `c` in `hearth/releases`, in that order, only `b` is stale.
//!
//! Every transaction of a backfill or of the catalog reads that key, so none commits after the one that
//! made its release stale. The polling here only stops the backfills' tasks, and reports the node.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::{Result, Store, Transaction};
use tokio::time::sleep;

use crate::schema::release::{RELEASES, ReleaseRecord, with_remedy};

/// The number of newer versions that make a release stale.
const STALE_AFTER_VERSIONS: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Decides whether the release that this node runs is stale.
#[derive(Clone)]
pub(crate) struct ReleaseGuard {
    pub(super) version: &'static str,
    /// The setting `force_backfills`, with which no release is stale.
    is_forced: bool,
    pub(super) node: Weak<NodeState>,
    pub(super) store: Store,
}

impl ReleaseGuard {
    pub(crate) fn new(
        version: &'static str,
        is_forced: bool,
        node: &Arc<NodeState>,
        store: Store,
    ) -> Self {
        if is_forced {
            tracing::warn!(
                "force_backfills is set, so this release may undo the changes of newer ones"
            );
        }
        Self { version, is_forced, node: Arc::downgrade(node), store }
    }

    /// Returns whether the release is stale. If not, `tx` commits only while that holds.
    pub(super) async fn is_stale_in(&self, tx: &Transaction) -> Result<bool> {
        Ok(self.count_newer_in(tx).await? >= STALE_AFTER_VERSIONS)
    }

    /// Returns whether no version has followed this one. If so, `tx` commits only while that holds.
    pub(super) async fn is_newest_in(&self, tx: &Transaction) -> Result<bool> {
        Ok(self.count_newer_in(tx).await? == 0)
    }

    async fn count_newer_in(&self, tx: &Transaction) -> Result<usize> {
        if self.is_forced {
            return Ok(0);
        }
        let releases = tx.get(RELEASES).await.map_err(with_remedy)?.unwrap_or_default();
        Ok(newer_versions(&releases, self.version).len())
    }

    /// Returns whether this node knows that its release is stale, and reports that once. It then stays
    /// so until a restart, even if the key is deleted.
    pub(super) async fn check(&self) -> Result<bool> {
        let Some(node) = self.node.upgrade().filter(|_| !self.is_forced) else { return Ok(false) };
        if node.hosted.table_scans.is_stale() {
            return Ok(true);
        }
        let mut newer = Vec::new();
        // Only a stale release asks the leader, in case an operator has changed the key.
        for get in [self.store.get(RELEASES).local(), self.store.get(RELEASES)] {
            let Some(releases) = get.await.map_err(with_remedy)? else { return Ok(false) };
            newer = newer_versions(&releases.value, self.version);
            if newer.len() < STALE_AFTER_VERSIONS {
                return Ok(false);
            }
        }
        if node.hosted.table_scans.mark_stale() {
            tracing::warn!(
                version = self.version,
                newer_versions = newer.len(),
                newest = newer.last(),
                "this release is stale, so it runs no backfill, which could undo the changes of the \
                 newer ones. Its routes and jobs still run, and it creates the indexes that it \
                 declares. Deploy the newest release on this node. To run the backfills anyway, \
                 restart it with --force-backfills"
            );
        }
        Ok(true)
    }

    /// Waits until the release is stale, or the node stops.
    pub(super) async fn wait_until_stale(self) {
        while self.node.upgrade().is_some_and(|node| !node.is_stopping()) {
            match self.check().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot read the list of releases yet"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the versions that were first recorded after `version`. One that is not listed is new.
///
/// Only the first record of a version counts, so that rebuilding an old one does not make it the newest.
fn newer_versions(releases: &[ReleaseRecord], version: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let versions = releases.iter().map(|record| record.version.as_str());
    let distinct = versions.filter(|other| seen.insert(*other));
    distinct.skip_while(|other| *other != version).skip(1).map(str::to_owned).collect()
}
