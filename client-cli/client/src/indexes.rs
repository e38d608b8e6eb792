//! Index management: `/v1/indexes`. To query an index, use the typed [`store`](crate::store).

use std::fmt::Display;

use hearthdb_api::indexes::IndexList;
pub use hearthdb_api::indexes::{IndexInfo, IndexState};
use hearthdb_api::kv::KeyPage;
use hyper::Method;
use serde::Serialize;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::list::{ListOptions, Page};
use crate::path::resource_path;
use crate::retry::RequestKind;
use crate::txn::Condition;

const INDEXES: &str = "/v1/indexes";

#[derive(Serialize)]
struct IndexQuery<'a> {
    r#if: &'a [Condition],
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
        let page: KeyPage<'_> = self.call(call).await?.json()?;
        Ok(page.into())
    }
}

fn index_path(index: impl Display) -> Result<String, Error> {
    resource_path(INDEXES, "index", &index.to_string())
}
