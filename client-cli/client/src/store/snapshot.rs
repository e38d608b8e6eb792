//! The snapshot of an attempt. Its invariant: every read so far has the same result at its revision.
//!
//! Keys and tables are read at that revision. An index has no history, so its query is linearizable,
//! carries the earlier reads as conditions, and advances the revision if they hold.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hearthdb_model::index::IndexDefinition;
use hearthdb_store::backend::{KeyRange, Page, PageRequest, Projection};
use tokio::sync::RwLock;

use super::read_set::{ReadSet, is_unchanged};
use super::{Code, Error, RemoteStore, Result, consistency};
use crate::kv::Value;

/// With more reads than this, a query is first tried without them, in case its table was not written. Each
/// query would otherwise take longer than the one before.
const EAGER_CONDITIONS_MAX: usize = 32;

pub(super) struct Snapshot {
    store: Arc<RemoteStore>,
    /// Set by the first read. A read holds the lock until it is recorded in `reads`.
    revision: RwLock<Option<u64>>,
    reads: Mutex<ReadSet>,
}

impl Snapshot {
    pub(super) fn new(store: Arc<RemoteStore>) -> Self {
        Self { store, revision: RwLock::default(), reads: Mutex::default() }
    }

    pub(super) async fn revision(&self) -> u64 {
        self.revision.read().await.unwrap_or_default()
    }

    pub(super) async fn get(self: Arc<Self>, key: String) -> Result<Option<Value>> {
        let (this, key) = (&*self, &key);
        let read = |at: Option<u64>| async move {
            Ok(this.store.0.get_value(key, at, consistency(at.is_some())).await?)
        };
        let record = |value: &Option<Value>| {
            this.reads().record_key(key.clone(), value.as_ref().map(|it| it.revision));
        };
        self.read(read, record).await
    }

    pub(super) async fn list(self: Arc<Self>, mut request: PageRequest) -> Result<Page> {
        if request.offset > 0 {
            // The count of a page ignores `after`.
            (request.range, request.after) = (request.remaining_range(), None);
        }
        let (this, request) = (&*self, &request);
        let record = |page: &Page| this.reads().record_page(request, page);
        let read = |at| async move {
            let page = match (&request.range.index, at) {
                (Some(index), Some(at)) => this.query(index, request, at).await?,
                _ => this.page_at(request.clone(), at).await?,
            };
            let revision = page.revision;
            Ok((page, Some(revision)))
        };
        match request.range.index {
            Some(_) => self.read_and_advance(read, record).await,
            None => self.read(read, record).await,
        }
    }

    /// Calls `read` with the revision, concurrently with other reads.
    async fn read<T, F>(&self, read: impl Fn(Option<u64>) -> F, record: impl Fn(&T)) -> Result<T>
    where
        F: Future<Output = Result<(T, Option<u64>)>>,
    {
        let revision = self.revision.read().await;
        if revision.is_some() {
            return read(*revision).await.map(|it| it.0).inspect(record);
        }
        drop(revision);
        // Another read may set the revision first, and this one must then keep it.
        let read = &read;
        let read = |at: Option<u64>| async move { read(at).await.map(|it| (it.0, at.or(it.1))) };
        self.read_and_advance(read, record).await
    }

    /// Calls `read` alone, and adopts the revision that it reports.
    async fn read_and_advance<T, F>(
        &self,
        read: impl Fn(Option<u64>) -> F,
        record: impl Fn(&T),
    ) -> Result<T>
    where
        F: Future<Output = Result<(T, Option<u64>)>>,
    {
        let mut revision = self.revision.write().await;
        let (result, reported) = read(*revision).await?;
        if reported.is_none() {
            let detail = "Hearth-Revision is missing. Let the proxy pass it on";
            return Err(Error::new(Code::Internal, detail));
        }
        if reported != *revision {
            // A token never returns, so a lock that is held now was held at that revision.
            self.check_fences().await?;
        }
        *revision = reported;
        record(&result);
        Ok(result)
    }

    async fn page_at(&self, request: PageRequest, revision: Option<u64>) -> Result<Page> {
        self.store
            .page(PageRequest { revision, is_local: revision.is_some(), ..request }, &[])
            .await
    }

    /// Returns a page of an index at whose revision the earlier reads are the same as at `revision`.
    async fn query(&self, index: &str, request: &PageRequest, revision: u64) -> Result<Page> {
        if self.reads().len() > EAGER_CONDITIONS_MAX {
            let page = self.store.page(request.clone(), &[]).await?;
            if page.revision == revision {
                return Ok(page);
            }
            match self.query_unchanged_table(index, request, revision).await {
                Err(error)
                    if matches!(error.code(), Code::PreconditionFailed | Code::Compacted) => {}
                result => return result,
            }
        }
        let requests = self.reads().to_requests(revision);
        let Some([first, rest @ ..]) = requests.as_deref() else {
            return self.query_unchanged_table(index, request, revision).await;
        };
        let page = self.store.page(request.clone(), first).await?;
        for conditions in rest {
            self.store.page(count_of(request.range.clone(), request), conditions).await?;
        }
        Ok(page)
    }

    /// Reads an index as of `revision`, which is possible while its table has not changed.
    async fn query_unchanged_table(
        &self,
        index: &str,
        request: &PageRequest,
        revision: u64,
    ) -> Result<Page> {
        let index = IndexDefinition::from_internal_name(index)
            .map_err(|it| Error::new(Code::InvalidName, it))?;
        let prefix = index.prefix().to_owned();
        let table =
            KeyRange { index: None, start: prefix.clone(), prefix, end: None, unicode: None };
        let rows = self.page_at(count_of(table.clone(), request), Some(revision)).await?.count;
        let page = self.store.page(request.clone(), &[is_unchanged(table, revision, rows)]).await?;
        Ok(Page { revision, ..page })
    }

    async fn check_fences(&self) -> Result<()> {
        for fence in &self.store.0.fences {
            let (name, token) = fence.parts();
            if !self.store.0.get_lock(&name).await?.holders.iter().any(|it| it.token == token) {
                let detail = format!(
                    "the lock {name:?} is not held with the token {token}. Acquire it again"
                );
                return Err(Error::new(Code::LockLost, detail).private());
            }
        }
        Ok(())
    }

    fn reads(&self) -> MutexGuard<'_, ReadSet> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn count_of(range: KeyRange, request: &PageRequest) -> PageRequest {
    PageRequest { range, after: None, offset: 0, projection: Projection::Count, ..*request }
}
