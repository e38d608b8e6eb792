//! The node's copy of the catalog, with which a put needs no read of its row.
//!
//! A release is listed in `hearth/releases/builds` before it writes a row. So a put that is conditional on that
//! key cannot erase the column of a release that this node has not heard of.

use std::sync::Arc;

use hearthdb_api::tables::CATALOG_PREFIX;
use hearthdb_model::keys::BUILDS_KEY;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Condition;
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Action;
use hearthdb_store::backend::{Catalog, LaterReleases};

use crate::request::caller::Caller;
use crate::request::hosted::CachedCatalog;
use crate::request::problem::Problem;
use crate::transactions::convert::{has_revision, to_range_request};
use crate::transactions::read::{read_entries, read_entry};

/// Maximum size of the catalog's entries. With more, every put reads its row.
const CATALOG_BYTES_MAX: usize = 4 << 20;

/// Returns the condition of a write that relies on `catalog`.
pub(super) fn condition(catalog: &Catalog) -> Condition {
    let revision = Some(catalog.revision).filter(|revision| *revision > 0);
    Condition { key: BUILDS_KEY.into(), predicate: has_revision(revision) }
}

/// Like [`current`], but returns `None` instead of reading the catalog.
pub(super) fn cached(caller: &Caller, view: &View) -> Option<Arc<Catalog>> {
    usable_by(caller, &valid_cache(caller, view)?)
}

/// Returns the catalog of `view`, unless the caller's puts must read their rows in any case.
pub(super) async fn current(caller: &Caller, view: &View) -> Result<Option<Arc<Catalog>>, Problem> {
    Ok(usable_by(caller, &load(caller, view).await?))
}

/// Returns the releases in `view` that are newer than this node's.
pub(super) async fn later_releases(caller: &Caller, view: &View) -> Result<LaterReleases, Problem> {
    Ok(load(caller, view).await?.later_releases)
}

/// The catalog does not show a newer release's nested fields. And the state machine refuses a condition on
/// a key that the principal may not read.
fn usable_by(caller: &Caller, cached: &CachedCatalog) -> Option<Arc<Catalog>> {
    let may_read = || {
        caller.authorization.is_application()
            || caller.authorize(Action::Read, "key", &KeyRange::single(BUILDS_KEY)).is_ok()
    };
    cached.catalog.clone().filter(|_| cached.later_releases.names.is_empty() && may_read())
}

fn builds_revision(view: &View) -> u64 {
    view.get(BUILDS_KEY).map_or(0, |record| record.revision)
}

fn valid_cache(caller: &Caller, view: &View) -> Option<CachedCatalog> {
    let cached = caller.node.hosted.catalog.read().clone()?;
    let is_valid = cached.builds_revision == builds_revision(view)
        && view.is_unchanged(&KeyRange::prefix(CATALOG_PREFIX), cached.revision, cached.tables);
    is_valid.then_some(cached)
}

async fn load(caller: &Caller, view: &View) -> Result<CachedCatalog, Problem> {
    match valid_cache(caller, view) {
        Some(cached) => Ok(cached),
        // Boxed, so that it does not enlarge the future of every put.
        None => Box::pin(read(caller, view)).await,
    }
}

async fn read(caller: &Caller, view: &View) -> Result<CachedCatalog, Problem> {
    let hosted = &caller.node.hosted;
    let builds = read_entry(caller, (), view.pin(BUILDS_KEY)).await?;
    let request = to_range_request(&Catalog::request());
    let request = RangeRequest { bytes_max: CATALOG_BYTES_MAX, ..request };
    let page = caller.store().await?.range(view.clone(), request.clone()).await?;
    let page = read_entries(caller, &request, page).await?;
    let builds_revision = builds_revision(view);
    let catalog = || Arc::new(Catalog::new(builds_revision, &page.entries));
    let test = hosted.release_test.read();
    let cached = CachedCatalog {
        catalog: (!page.has_more).then(catalog),
        later_releases: test.as_ref().zip(builds).map_or_default(|(test, it)| test(&it.value)),
        builds_revision,
        revision: view.revision(),
        tables: view.count_client_keys(&request.range),
    };
    *hosted.catalog.write() = Some(cached.clone());
    Ok(cached)
}
