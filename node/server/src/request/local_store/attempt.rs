//! An attempt of a transaction: reads of one view, and the command that commits it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearth_raft::{Action, KeyRange, Op, RaftStore, RangeRequest, View};
use hearth_store::backend::{self, Attempt, Commit, Page, PageRequest, Progress};
use hearth_store::{Entry, Result};

use crate::request::admission::Work;
use crate::request::budget::Permit;
use crate::request::caller::Caller;
use crate::request::local_store::chain::{SLOT_TIME_MAX, Slot};
use crate::request::local_store::commit::{cost, to_txn};
use crate::request::local_store::convert::{to_range, to_range_request};
use crate::request::local_store::effect::Effect;
use crate::request::local_store::read::{page_bytes, read_entries, read_entry};
use crate::request::local_store::{LocalStore, should_retry};
use crate::request::problem::{Code, Problem};

/// The time in a round that a closure earns with each conflict.
const SLOT_TIME_PER_CONFLICT: Duration = Duration::from_millis(5);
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
    /// The number of pending writes that were read.
    pending_reads: AtomicUsize,
}

impl LocalAttempt {
    pub(super) async fn begin(store: Arc<LocalStore>, progress: Progress) -> Result<Self, Problem> {
        let caller = store.caller().await?;
        let (node, mut slot) = (&caller.node, None);
        node.transaction_retries.inc_by(u64::from(progress.conflicts > 0));
        let is_busy = |key: &str| node.contention.is_busy(&KeyRange::single(key));
        // All members wait for a closure, so a slower one must first have had more conflicts alone.
        if progress.run_time > SLOT_TIME_MAX.min(SLOT_TIME_PER_CONFLICT * progress.conflicts) {
            progress.back_off().await;
        } else if progress.conflicts > 0 || progress.key.as_deref().is_some_and(is_busy) {
            slot = node.chain.join(node, progress.started).await?;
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
        Ok(Self { store, caller, view, slot, _permit, first_started, pending_reads: 0.into() })
    }

    async fn authorize_read(&self, range: &KeyRange) -> Result<(), Problem> {
        self.caller.authorization.require(&self.caller.node, Action::Read, "key", range).await
    }

    async fn get(&self, key: String) -> Result<Option<Entry<Bytes>>, Problem> {
        let range = KeyRange::single(&key);
        self.authorize_read(&range).await?;
        if let Some(slot) = &self.slot {
            if slot.pending.is_unknown(&range) {
                return Err(slot.defer());
            }
            if let Some(value) = slot.pending.get(&key) {
                self.pending_reads.fetch_add(1, Ordering::Relaxed);
                self.caller.node.contention.mark_busy(range);
                return Ok(value.map(|value| backend::entry(key, value, u64::MAX, None)));
            }
        }
        let record = self.view.pin(&key);
        let entry = read_entry(&self.caller, key, record).await?;
        // The attempt keeps the value. If it kept the reservation too, attempts could deadlock.
        Ok(entry.map(|mut entry| {
            entry.value = Bytes::copy_from_slice(&entry.value);
            entry
        }))
    }

    async fn list(&self, page: PageRequest) -> Result<Page, Problem> {
        let request = to_range_request(&page);
        self.authorize_read(&request.range).await?;
        let inserted = self.slot.as_ref().map_or(Ok(0), |it| self.pending_inserts(it, &request))?;
        let mut page = self.caller.store().await?.range(self.view.clone(), request.clone()).await?;
        page.count = page.count.map(|count| count.saturating_add_signed(inserted));
        let _reservation = self.caller.reserve(page_bytes(&request, &page)).await?;
        read_entries(&self.caller, &request, page).await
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

    async fn commit(self, commit: Commit) -> Result<bool, Problem> {
        let effects = Vec::from_iter(commit.operations.iter().map(Effect::from));
        for effect in &effects {
            self.caller.authorize_update("key", &effect.range).await?;
        }
        // This commit would probably fail, or else make a whole round fail.
        if self.slot.is_none()
            && effects.iter().any(|it| self.caller.node.contention.is_busy(&it.range))
            && self.first_started.is_some_and(|started| started.elapsed() <= SLOT_TIME_MAX)
        {
            return Ok(false);
        }
        let keys = commit.keys.iter().map(|(key, _)| KeyRange::single(key));
        let reads = keys.chain(commit.ranges.iter().map(|(range, _)| to_range(range))).collect();
        let pending = self.slot.as_ref().map(|slot| &*slot.pending);
        let (cost, txn) = (cost(&commit), to_txn(commit, &self.view, pending)?);
        let Self { store, caller, slot, view, _permit: permit, .. } = self;
        drop((view, permit));
        caller.pace(cost).await?;
        let (has_effect, send) = (!effects.is_empty(), store.send(caller, Op::Txn(txn), None));
        let write = async {
            match slot {
                Some(slot) => slot.submit(reads, effects, send).await,
                None => send.await,
            }
        };
        let written = if has_effect { store.count_write(write).await } else { write.await };
        Ok(!written?.is_conflict)
    }
}

impl Attempt for LocalAttempt {
    fn get(&self, key: String) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>> {
        Box::pin(async move { Ok(self.get(key).await?) })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move { Ok(self.list(request).await?) })
    }

    fn is_speculative(&self) -> bool {
        self.pending_reads.load(Ordering::Relaxed) > 0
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
