//! Index management: `/v1/indexes`. To query an index, use the typed [`store`](crate::store).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};

use hearthdb_api::indexes::IndexList;
pub use hearthdb_api::indexes::{IndexInfo, IndexReplacement, IndexState};
use hearthdb_api::kv::KeyPage;
use hyper::Method;
use serde::Serialize;

use crate::client::{Call, Client};
use crate::error::{Code, Error};
use crate::list::{ListOptions, Page};
use crate::path::resource_path;
use crate::retry::RequestKind;
use crate::txn::Condition;

const INDEXES: &str = "/v1/indexes";

#[derive(Serialize)]
struct IndexQuery<'a> {
    r#if: &'a [Condition],
}

/// The names of the indexes that are known to lower every letter. Only the restore of an older backup
/// undoes that, so the client asks again only after a query has failed.
#[derive(Default)]
pub(crate) struct UnicodeIndexes(Mutex<BTreeSet<String>>);

impl UnicodeIndexes {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Returns the indexes of the tables that this client may read.
    pub async fn indexes(&self) -> Result<Vec<IndexInfo>, Error> {
        let list: IndexList = self.read(INDEXES).await?;
        Ok(list.items)
    }

    /// Starts to build an [`Index`](crate::store::Index), or the index with this name, unless it
    /// exists. Requires the admin role. Fails with `invalid_name` or `indexes_full`.
    ///
    /// A unique index refuses duplicates only once [`Client::indexes`] reports it as ready. Until
    /// then, a query is retried for up to the request timeout.
    pub async fn create_index(&self, index: impl Display) -> Result<(), Error> {
        let call = Call::write(Method::PUT, index_path(index)?, None);
        let call = Call { kind: RequestKind::IdempotentWrite, ..call };
        self.call(call).await.map(drop)
    }

    /// Drops an index, and keeps its rows. Requires the admin role. Fails with `not_found` if the
    /// index does not exist. A running application that declares it builds it again.
    pub async fn drop_index(&self, index: impl Display) -> Result<(), Error> {
        let call = Call::write(Method::DELETE, index_path(index)?, None);
        self.call(call).await.map(drop)
    }

    /// Returns the first position in `index` that begins with `term`.
    /// See `hearthdb_model::index` for both.
    #[doc(hidden)]
    pub async fn find_in_index(&self, index: &str, term: String) -> Result<Option<String>, Error> {
        let list = ListOptions { prefix: term, page_keys_max: Some(1), ..ListOptions::default() };
        Ok(self.query_index(index, &list, &[]).await?.items.pop().map(|item| item.key))
    }

    /// Returns whether `::lower` lowers every letter in the index with this name.
    pub(crate) async fn lowers_every_letter(&self, index: &str) -> Result<bool, Error> {
        if self.unicode_indexes.lock().contains(index) {
            return Ok(true);
        }
        let indexes = self.indexes().await?.into_iter().filter(|it| it.internal_name.is_some());
        let names = BTreeSet::from_iter(indexes.map(|index| index.name));
        let is_listed = names.contains(index);
        *self.unicode_indexes.lock() = names;
        Ok(is_listed)
    }

    /// Returns a page of positions, or fails with `precondition_failed` unless `conditions` hold at
    /// its revision.
    pub(crate) async fn query_index(
        &self,
        index: &str,
        list: &ListOptions,
        conditions: &[Condition],
    ) -> Result<Page, Error> {
        let call = Call::get(RequestKind::Read, list.path(&index_path(index)?));
        let call = Call { method: Method::POST, ..call }.json(&IndexQuery { r#if: conditions })?;
        let forget_rules = |error: &Error| {
            if matches!(error, Error::Api(problem) if problem.has_code(Code::IndexUnavailable)) {
                self.unicode_indexes.lock().clear();
            }
        };
        let page: KeyPage<'_> = self.call(call).await.inspect_err(forget_rules)?.json()?;
        Ok(page.into())
    }
}

fn index_path(index: impl Display) -> Result<String, Error> {
    resource_path(INDEXES, "index", &index.to_string())
}
