//! An attempt of a transaction: reads of one view, and the command that commits it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearth_index::IndexDefinition;
use hearth_raft::{Action, Key, KeyRange, Op, RaftStore, RangePage, RangeRequest, View, once_key};
use hearth_store::Result;
use hearth_store::backend::{
    self, Attempt, Commit, OnceRequest, Page, PageRequest, Progress, UnnamedEntry,
};

use crate::request::admission::Work;
use crate::request::budget::Permit;
use crate::request::caller::Caller;
use crate::request::local_store::chain::{SLOT_TIME_MAX, Slot};
use crate::request::local_store::commit::{cost, keys_read, to_txn};
use crate::request::local_store::contention::announce_busy;
use crate::request::local_store::convert::{key_text, to_range, to_range_request};
use crate::request::local_store::effect::Effect;
use crate::request::local_store::read::{page_bytes, read_entries, read_entry};
use crate::request::local_store::{
    LocalStore, is_setting_up, once, should_retry, wait_for_indexes,
};
use crate::request::problem::{Code, Problem};

/// The time in a round that a closure earns with each conflict.
const SLOT_TIME_PER_CONFLICT: Duration = Duration::from_millis(5);
/// The number of conflicts after which a closure that is too slow for a slot asks for a long one.
const STARVING_CONFLICTS: u32 = 3;
/// Maximum number of pending writes in the ranges that an attempt counts. Each adds two conditions.
const COUNTED_PENDING_KEYS_MAX: usize = 32;

pub(super) struct LocalAttempt {
    store: Arc<LocalStore>,
    caller: Caller,
    view: View,
    /// Set if the attempt is part of a chain.
    slot: Option<Slot>,
    /// Set otherwise. It bounds the number of views.
    _permit: Option<Permit>,
    /// The start of the attempt, if it is the first.
    first_started: Option<Instant>,
    /// Whether the transaction needs a long slot.
    is_starving: bool,
    /// The number of pending writes that were read.
    pending_reads: AtomicUsize,
    /// Whether a query of the setup came too early. The commit then waits, without the view, and
    /// makes the closure run again.
    awaits_indexes: AtomicBool,
    /// The key of the record, if the request is an exactly-once one.
    once_key: OnceLock<Key>,
}

impl LocalAttempt {
    pub(super) async fn begin(store: Arc<LocalStore>, progress: Progress) -> Result<Self, Problem> {
        let caller = store.caller().await?;
        let (node, mut slot) = (&caller.node, None);
        node.transaction_retries.inc_by(u64::from(progress.conflicts > 0));
        let is_busy = |key: &str| node.contention.is_busy(&KeyRange::single(key));
        let is_starving =
            progress.run_time > SLOT_TIME_MAX && progress.conflicts >= STARVING_CONFLICTS;
        // All members wait for a closure, so a slower one must first have had more conflicts alone.
        if progress.run_time > SLOT_TIME_MAX.min(SLOT_TIME_PER_CONFLICT * progress.conflicts) {
            progress.back_off().await;
            if is_starving && let Some(time) = node.chain.reserve_long_slot(progress.run_time) {
                slot = node.chain.join(node, progress.started, time).await?;
            }
        } else if progress.conflicts > 0 || progress.key.as_deref().is_some_and(is_busy) {
            slot = node.chain.join(node, progress.started, SLOT_TIME_MAX).await?;
        }
        let (_permit, view) = match &slot {
            Some(slot) => (None, slot.view.clone()),
            None => (Some(caller.admit(Work::Read).await?), linearizable_view(&caller).await?),
        };
        caller.check()?;
        if store.fence.as_ref().is_some_and(|it| view.holds_lock(&it.lock, it.token) != Some(true))
        {
            return Err(Problem::new(Code::LockLost, "this instance of the job has lost its lock"));
        }
        let first_started = (progress.conflicts == 0).then(Instant::now);
        Ok(Self {
            store,
            caller,
            view,
            slot,
            _permit,
            first_started,
            is_starving,
            pending_reads: 0.into(),
            awaits_indexes: false.into(),
            once_key: OnceLock::new(),
        })
    }

    async fn authorize_read(&self, range: &KeyRange) -> Result<(), Problem> {
        self.caller.authorization.require(&self.caller.node, Action::Read, "key", range).await
    }

    async fn get(&self, key: &str) -> Result<Option<UnnamedEntry>, Problem> {
        if !self.caller.authorization.is_application() {
            self.authorize_read(&KeyRange::single(key)).await?;
        }
        if let Some(slot) = &self.slot {
            let range = KeyRange::single(key);
            if slot.pending.is_unknown(&range) {
                return Err(slot.defer());
            }
            if let Some(value) = slot.pending.get(key) {
                self.pending_reads.fetch_add(1, Ordering::Relaxed);
                self.caller.node.contention.mark_busy(range);
                return Ok(value.map(|value| backend::entry((), value, u64::MAX, None)));
            }
        }
        read_entry(&self.caller, (), self.view.pin(key)).await
    }

    async fn list(&self, page: PageRequest) -> Result<Page, Problem> {
        let request = to_range_request(&page);
        let page = match page.range.definition()? {
            Some(index) => self.index_page(&index, &page, &request).await?,
            None => self.table_page(&request).await?,
        };
        let _reservation = self.caller.reserve(page_bytes(&request, &page)).await?;
        read_entries(&self.caller, &request, page).await
    }

    async fn table_page(&self, request: &RangeRequest) -> Result<RangePage, Problem> {
        self.authorize_read(&request.range).await?;
        let inserted = self.slot.as_ref().map_or(Ok(0), |it| self.pending_inserts(it, request))?;
        let mut page = self.caller.store().await?.range(self.view.clone(), request.clone()).await?;
        page.count = page.count.map(|count| count.saturating_add_signed(inserted));
        Ok(page)
    }

    async fn index_page(
        &self,
        index: &IndexDefinition,
        query: &PageRequest,
        request: &RangeRequest,
    ) -> Result<RangePage, Problem> {
        self.authorize_read(&KeyRange::prefix(index.prefix())).await?;
        let Some(page) = self.view.index_range(index.name(), request) else {
            if is_setting_up(&self.caller.node) && self.caller.node.indexes.is_pending(&self.view) {
                self.awaits_indexes.store(true, Ordering::Relaxed);
            }
            return Err(Problem::index_unavailable(&self.view, index.name()));
        };
        if let Some(slot) = &self.slot {
            let mut read = query.remaining_range();
            if let Some((last, _)) = page.records.last().filter(|_| page.has_more) {
                read = read.through(key_text(last)?, request.reverse);
            }
            if slot.pending.affects(&self.view, index, &to_range(&read)) {
                return Err(slot.defer());
            }
        }
        Ok(page)
    }

    /// Returns the number of keys that the pending writes add to a counted range. Any other list must
    /// wait for them, because it shows revisions.
    fn pending_inserts(&self, slot: &Slot, request: &RangeRequest) -> Result<i64, Problem> {
        if slot.pending.is_unknown(&request.range) {
            return Err(slot.defer());
        }
        let mut inserts = 0;
        for (key, value) in slot.pending.range(&request.range) {
            let reads = self.pending_reads.fetch_add(1, Ordering::Relaxed);
            if !request.count || reads >= COUNTED_PENDING_KEYS_MAX {
                return Err(slot.defer());
            }
            inserts += i64::from(value.is_some()) - i64::from(self.view.get(key).is_some());
        }
        Ok(inserts)
    }

    async fn commit(mut self, commit: Commit) -> Result<bool, Problem> {
        let effects = Vec::from_iter(commit.operations.iter().map(Effect::from));
        for (operation, effect) in commit.operations.iter().zip(&effects) {
            if matches!(operation, backend::Operation::Put { key, .. } if commit.enqueued.contains(key))
            {
                self.caller.is_enqueuer |=
                    self.caller.authorize(Action::Write, "key", &effect.range).is_err();
            } else {
                self.caller.authorize_update("key", &effect.range).await?;
            }
        }
        let (node, store) = (&self.caller.node, self.caller.store().await?);
        let check_puts = || {
            commit.operations.iter().try_for_each(|operation| match operation {
                backend::Operation::Put { key, value, .. } => {
                    node.indexes.check_put(store, key, value)
                }
                _ => Ok(()),
            })
        };
        if self.awaits_indexes.load(Ordering::Relaxed) || check_puts().is_err() {
            drop((self.view, self.slot, self._permit));
            wait_for_indexes(node).await;
            return check_puts().map(|()| false);
        }
        // This commit would probably fail, or else make a whole round fail.
        if self.slot.is_none()
            && effects.iter().any(|it| self.caller.node.contention.is_busy(&it.range))
            && self.first_started.is_some_and(|started| started.elapsed() <= SLOT_TIME_MAX)
        {
            return Ok(false);
        }
        let reads = keys_read(&commit)?;
        // A long slot helps only if the other writers of these keys join a chain.
        if self.is_starving {
            tokio::spawn(announce_busy(Arc::clone(&self.caller.node), reads.clone()));
        }
        let pending = self.slot.as_ref().map(|slot| &*slot.pending);
        let (record, has_record) = (commit.once_record.clone(), commit.once_record.is_some());
        let (cost, mut txn) = (cost(&commit), to_txn(commit, &self.view, pending));
        let Self { store, caller, slot, view, _permit: permit, once_key, .. } = self;
        drop((view, permit));
        caller.pace(cost).await?;
        if let Some(key) = once_key.into_inner() {
            once::add_record(&caller, &mut txn, key, record).await?;
        }
        let (has_effect, send) = (!effects.is_empty(), store.send(caller, Op::Txn(txn)));
        let write = async {
            match slot {
                Some(slot) => slot.submit(reads, effects, send).await,
                None => send.await,
            }
        };
        let written = if has_record {
            store.count_write(|it| &it.once, write).await.map_err(|problem| match problem.code() {
                Code::OutcomeUnknown => problem.with_retryable(true),
                _ => problem,
            })
        } else if has_effect {
            store.count_write(|it| &it.other, write).await
        } else {
            write.await
        };
        Ok(!written?.is_conflict)
    }
}

impl Attempt for LocalAttempt {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<UnnamedEntry>>> {
        Box::pin(async move { Ok(self.get(key).await?) })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move { Ok(self.list(request).await?) })
    }

    fn cluster_clock_ms(&self) -> Option<u64> {
        self.caller.node.store.get().map(|store| store.now_ms())
    }

    fn once_record(&self, request: &OnceRequest) -> Result<Option<Bytes>> {
        Ok(once::read_record(&self.view, self.once_key.get_or_init(|| once_key(request.id))))
    }

    fn is_speculative(&self) -> bool {
        self.pending_reads.load(Ordering::Relaxed) > 0
            || self.awaits_indexes.load(Ordering::Relaxed)
    }

    fn commit(self: Box<Self>, commit: Commit) -> BoxFuture<'static, Result<bool>> {
        Box::pin(async move { Ok((*self).commit(commit).await?) })
    }
}

/// Returns a linearizable view for a caller that has been admitted.
async fn linearizable_view(caller: &Caller) -> Result<View, Problem> {
    loop {
        match RaftStore::linearizable_view(caller.store().await?).await.map_err(Problem::from) {
            Err(problem) if should_retry(&caller.node, &problem).await => {}
            view => return view,
        }
    }
}
