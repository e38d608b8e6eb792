//! Connects the typed `Store` of `hearthdb-store` to the modules beside this one.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearthdb_api::cluster::ClusterClock;
use hearthdb_monitoring::traces;
use hearthdb_state::command::once_key::once_key;
use hearthdb_store::backend::{
    Attempt, Backend, Catalog, Changes, Commit, CommitOutcome, LaterReleases, ListMemory,
    OnceRequest, Page, PageRequest, Progress, ReadSet, Run, Sharing, StreamGuard, Subscription,
    Turn, UnnamedEntry, Write, Written,
};
use hearthdb_store::{Entry, Error, Result};
use tracing::Span;

use crate::status::jobs;
use crate::transactions::attempt::LocalAttempt;
use crate::transactions::live::LocalSubscription;
use crate::transactions::local_store::LocalStore;
use crate::transactions::{catalog, commit, confirm, once};

impl Backend for LocalStore {
    fn get(&self, key: String, is_local: bool) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>> {
        Box::pin(async move {
            Ok(self.substitute()?.as_deref().unwrap_or(self).get(key, is_local).await?)
        })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(
            async move { Ok(self.substitute()?.as_deref().unwrap_or(self).list(request).await?) },
        )
    }

    fn list_memory(&self) -> Option<Box<dyn ListMemory>> {
        self.bind_to_request().as_deref().unwrap_or(self).open_list()
    }

    fn write(&self, write: Write) -> BoxFuture<'_, Result<Written>> {
        Box::pin(
            async move { Ok(self.substitute()?.as_deref().unwrap_or(self).write(write).await?) },
        )
    }

    fn catalog(&self) -> BoxFuture<'_, Result<Option<Arc<Catalog>>>> {
        Box::pin(async move {
            let caller = self.substitute()?.as_deref().unwrap_or(self).caller().await?;
            // A write needs no state, and the transaction that replaces it waits for one.
            let view = caller.node.store.get().and_then(|store| store.unchecked_view().ok());
            let Some(view) = view else { return Ok(None) };
            Ok(catalog::current(&caller, &view).await?)
        })
    }

    fn later_releases(&self) -> BoxFuture<'_, Result<LaterReleases>> {
        Box::pin(async move {
            let caller = self.caller().await?;
            let view = self.current_view(&caller).await?;
            Ok(catalog::later_releases(&caller, &view).await?)
        })
    }

    fn watch(&self, prefix: String, after: Option<u64>) -> BoxFuture<'_, Result<Changes>> {
        Box::pin(async move {
            Ok(self.substitute()?.as_deref().unwrap_or(self).watch(prefix, after).await?)
        })
    }

    fn transaction_span(&self) -> Span {
        match traces::is_sampled() {
            true => tracing::info_span!(target: traces::TARGET, "transaction"),
            false => Span::none(),
        }
    }

    fn begin(self: Arc<Self>, progress: Progress) -> BoxFuture<'static, Result<Box<dyn Attempt>>> {
        Box::pin(async move {
            let store = self.substitute()?.unwrap_or(self);
            Ok(Box::new(LocalAttempt::begin(store, progress).await?) as Box<dyn Attempt>)
        })
    }

    fn subscribe(self: Arc<Self>) -> BoxFuture<'static, Result<Box<dyn Subscription>>> {
        Box::pin(async move {
            let store = self.substitute()?.unwrap_or(self);
            Ok(Box::new(LocalSubscription::open(store).await?) as Box<dyn Subscription>)
        })
    }

    fn current(self: Arc<Self>) -> Arc<dyn Backend> {
        self.bind_to_request().unwrap_or(self).with_current_reads()
    }

    fn for_application(self: Arc<Self>) -> Option<Arc<dyn Backend>> {
        Some(self.bind_to_request().unwrap_or(self).with_application_rights())
    }

    fn for_clone(&self) -> Option<Arc<dyn Backend>> {
        Some(self.bind_to_request()?)
    }

    fn stream_guard(&self) -> Option<Arc<dyn StreamGuard>> {
        self.web_session_guard()
    }
}

impl Subscription for LocalSubscription {
    fn begin(&mut self) -> BoxFuture<'_, Result<Run>> {
        Box::pin(async move { Ok(self.begin().await?) })
    }

    fn changed<'a>(&'a mut self, reads: &'a ReadSet) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { Ok(self.changed(reads).await?) })
    }

    fn share(&mut self) -> BoxFuture<'_, Result<Sharing>> {
        Box::pin(async move { Ok(self.share().await?) })
    }

    fn reuse<'a>(
        &'a mut self,
        reads: &'a ReadSet,
        revision: u64,
    ) -> BoxFuture<'a, Result<Option<u64>>> {
        Box::pin(async move { Ok(self.reuse(reads, revision).await?) })
    }

    fn fork(&self) -> Result<Box<dyn Subscription>> {
        Ok(Box::new(self.fork()?))
    }

    fn wait_for_turn(&self) -> BoxFuture<'static, Turn> {
        self.wait_for_turn()
    }
}

impl Attempt for LocalAttempt {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<UnnamedEntry>>> {
        Box::pin(async move { Ok(self.get(key).await?) })
    }

    fn get_many<'a>(
        &'a self,
        keys: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<Option<UnnamedEntry>>>> {
        Box::pin(async move { Ok(self.get_many(keys).await?) })
    }

    fn lowers_every_letter<'a>(&'a self, index: &'a str) -> BoxFuture<'a, Result<bool>> {
        let index = self.view.indexes.serving(index);
        Box::pin(std::future::ready(Ok(index.is_some_and(|it| it.definition.has_unicode_lower()))))
    }

    fn is_cluster_idle(&self) -> bool {
        self.caller.node.store.get().is_some_and(|store| store.is_idle())
    }

    fn try_get(&self, key: &str) -> Option<Option<UnnamedEntry>> {
        self.try_get(key)
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move { Ok(self.list(request).await?) })
    }

    fn list_memory(&self) -> Option<Box<dyn ListMemory>> {
        self.store.open_list()
    }

    fn get_job_row<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<UnnamedEntry>>> {
        Box::pin(async move { Ok(self.get_job_row(key).await?) })
    }

    fn catalog(&self) -> BoxFuture<'_, Result<Option<Arc<Catalog>>>> {
        Box::pin(async move { Ok(catalog::current(&self.caller, &self.view).await?) })
    }

    fn cached_catalog(&self) -> Option<Arc<Catalog>> {
        catalog::cached(&self.caller, &self.view)
    }

    fn later_releases(&self) -> BoxFuture<'_, Result<LaterReleases>> {
        Box::pin(async move { Ok(catalog::later_releases(&self.caller, &self.view).await?) })
    }

    fn snapshot_revoked(&self) -> BoxFuture<'_, Error> {
        Box::pin(async move { self.view_revoked().await.into() })
    }

    fn cluster_clock(&self) -> BoxFuture<'_, Result<ClusterClock>> {
        Box::pin(async move { Ok(jobs::cluster_clock(self.caller.store().await?)) })
    }

    fn once_record(&self, request: &OnceRequest) -> Result<Option<Bytes>> {
        Ok(once::read_record(&self.view, self.once_key.get_or_init(|| once_key(request.id))))
    }

    /// A query that came before its index was ready is not final either: see [`commit::commit`].
    fn is_speculative(&self) -> bool {
        self.pending_reads.load(Ordering::Relaxed) > 0
            || self.awaits_indexes.load(Ordering::Relaxed)
    }

    fn needs_confirmation(&self, is_write: bool) -> bool {
        self.needs_confirmation(is_write)
    }

    fn confirm(
        self: Box<Self>,
        reads: Option<ReadSet>,
    ) -> BoxFuture<'static, Result<CommitOutcome>> {
        Box::pin(async move { Ok(confirm::confirm(*self, reads).await?) })
    }

    fn commit(self: Box<Self>, commit: Commit) -> BoxFuture<'static, Result<CommitOutcome>> {
        Box::pin(async move { Ok(commit::commit(*self, commit).await?) })
    }
}
