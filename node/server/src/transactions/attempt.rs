//! An attempt of a transaction: one run of its closure, whose reads all see one view.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hearthdb_model::index::IndexDefinition;
use hearthdb_model::limits::BULK_PAGE_BYTES_MAX;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::range::{RangePage, RangeRequest};
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Action;
use hearthdb_store::backend::{self, Page, PageRequest, Progress, UnnamedEntry};

use crate::request::admission::Work;
use crate::request::budget::Permit;
use crate::request::caller::Caller;
use crate::request::pacer::Cost;
use crate::request::problem::{Code, Problem};
use crate::transactions::confirm::EarlyRequest;
use crate::transactions::convert::{key_text, new_entry, to_range, to_range_request};
use crate::transactions::local_store::LocalStore;
use crate::transactions::read::{page_bytes, read_entries, read_entry};
use crate::transactions::scheduler::round::Slot;
use crate::transactions::setup;
use crate::transactions::view::Freshness;

/// The revision of a pending write. It is not known yet, but is newer than any other.
const PENDING_REVISION: u64 = u64::MAX;
/// The number of pending writes that an attempt may have read when it counts another. Each adds up to
/// two conditions.
const PENDING_READS_MAX: usize = 32;
/// Each page of a larger change is a bulk request, however few rows it has.
const PAGE_COST: Cost = Cost(Cost::ORDINARY_MAX.0 + 1);
/// The age from which the node measures the memory that a stream's view keeps, which takes a scan.
const MEASURED_VIEW_AGE_MIN: Duration = Duration::from_secs(1);

pub(super) struct LocalAttempt {
    pub(super) store: Arc<LocalStore>,
    pub(super) caller: Caller,
    pub(super) view: View,
    pub(super) freshness: Freshness,
    /// Set if the attempt is part of a round.
    pub(super) slot: Option<Slot>,
    /// Set otherwise, except in a live query. It bounds the number of views.
    pub(super) permit: Option<Permit>,
    /// The start of the closure.
    pub(super) started: Instant,
    /// The number of pending writes that were read.
    pub(super) pending_reads: AtomicUsize,
    /// Whether a query of the setup came too early. The commit then waits, without the view, and
    /// makes the closure run again.
    pub(super) awaits_indexes: AtomicBool,
    /// The key of the record, if the request is an exactly-once one.
    pub(super) once_key: OnceLock<Key>,
    /// Set if the attempt is expected to need confirmation, instead of a commit.
    pub(super) early_request: Option<EarlyRequest>,
}

impl LocalAttempt {
    pub(super) async fn begin(store: Arc<LocalStore>, progress: Progress) -> Result<Self, Problem> {
        let caller = store.caller().await?;
        if progress.is_bulk {
            // Before the view, because a wait between the reads and the commit invites conflicts.
            caller.pace(PAGE_COST).await?;
        }
        store.record_client_read(&caller);
        let node = &caller.node;
        let slot =
            setup::retry_during_setup(node, || store.scheduler.schedule(node, &progress)).await?;
        let permit = if slot.is_none() { Some(caller.admit(Work::Read).await?) } else { None };
        let (view, freshness) = match &slot {
            Some(slot) => {
                store.record_read(slot.view.revision());
                (slot.view.clone(), Freshness::Current)
            }
            None => store.attempt_view(&caller, &progress).await?,
        };
        let mut attempt = Self { slot, permit, ..Self::new(store, caller, view, freshness)? };
        if attempt.needs_confirmation(false)
            && progress.key.is_none()
            && LocalStore::is_in_read_request()
        {
            attempt.early_request = Some(EarlyRequest::send(Arc::clone(&attempt.store)));
        }
        Ok(attempt)
    }

    /// Returns an attempt on `view` that is not part of a round.
    pub(super) fn new(
        store: Arc<LocalStore>,
        caller: Caller,
        view: View,
        freshness: Freshness,
    ) -> Result<Self, Problem> {
        caller.check()?;
        store.check_fence(&view)?;
        Ok(Self {
            store,
            caller,
            view,
            freshness,
            slot: None,
            permit: None,
            started: Instant::now(),
            pending_reads: 0.into(),
            awaits_indexes: false.into(),
            once_key: OnceLock::new(),
            early_request: None,
        })
    }

    /// Only a local read needs none. A closure that meant to write may have refrained because of
    /// stale data.
    pub(super) fn needs_confirmation(&self, is_write: bool) -> bool {
        self.freshness == Freshness::Recent
            && (is_write || self.once_key.get().is_some() || !self.store.reads_locally())
    }

    /// Waits until the node needs the memory that the view keeps.
    pub(super) async fn view_revoked(&self) -> Problem {
        tokio::time::sleep(MEASURED_VIEW_AGE_MIN).await;
        let error = match self.caller.store().await {
            Ok(store) => store.hold_view(self.view.clone()).aborted().await,
            Err(problem) => return problem,
        };
        Problem::new(Code::Overloaded, format!("the stream of an index was {error}"))
    }

    /// Ends the attempt, and releases its view.
    pub(super) fn into_caller(self) -> Caller {
        self.caller
    }

    async fn authorize_read(&self, range: &KeyRange) -> Result<(), Problem> {
        let Caller { node, authorization, .. } = &self.caller;
        authorization.require(node, Action::Read, "key", range).await?;
        // A new permission must not reveal what was deleted before it was granted.
        if self.freshness == Freshness::Recent
            && !authorization.is_application()
            && !Arc::ptr_eq(&self.view.policy, &self.caller.store().await?.policy())
        {
            return Err(Problem::new(Code::PreconditionFailed, "the permissions have changed"));
        }
        Ok(())
    }

    /// Serves the common case of [`LocalAttempt::get`]: the application reads a value from memory.
    pub(super) fn try_get(&self, key: &str) -> Option<Option<UnnamedEntry>> {
        if !self.caller.authorization.is_application() || self.slot.is_some() {
            return None;
        }
        let Some(record) = self.view.pin(key) else { return Some(None) };
        Some(Some(new_entry(self.caller.node.store.get()?, (), &record, record.try_read()?)))
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<UnnamedEntry>, Problem> {
        if !self.caller.authorization.is_application() {
            self.authorize_read(&KeyRange::single(key)).await?;
        }
        self.get_unchecked(key).await
    }

    /// Reads the first of `keys`, up to [`BULK_PAGE_BYTES_MAX`]. Values that are adjacent in a file take one read,
    /// and displace nothing from the cache.
    pub(super) async fn get_many(
        &self,
        keys: &[String],
    ) -> Result<Vec<Option<UnnamedEntry>>, Problem> {
        // A pending write may take the place of any row.
        if let Some(first) = keys.first().filter(|_| self.slot.is_some()) {
            return Ok(vec![self.get(first).await?]);
        }
        let mut exist = Vec::new();
        let mut records = Vec::new();
        let mut bytes = 0;
        for key in keys {
            if !self.caller.authorization.is_application() {
                self.authorize_read(&KeyRange::single(key)).await?;
            }
            let record = self.view.pin(key);
            exist.push(record.is_some());
            bytes += record.as_ref().map_or(0, |record| record.value_bytes());
            records.extend(record);
            if bytes >= BULK_PAGE_BYTES_MAX {
                break;
            }
        }
        let store = self.caller.store().await?;
        let _reservation = self.caller.reserve(bytes).await?;
        let values = store.read_values(&records, true).await?;
        let mut entries =
            records.iter().zip(values).map(|(record, value)| new_entry(store, (), record, value));
        Ok(exist.into_iter().map(|exists| exists.then(|| entries.next()).flatten()).collect())
    }

    /// Reads a row of a queue for a principal that may enqueue. A request that changes nothing has no
    /// commit to refuse it, so its success would reveal the row to any other.
    pub(super) async fn get_job_row(&self, key: &str) -> Result<Option<UnnamedEntry>, Problem> {
        if !self.caller.authorization.is_application() {
            let policy = self.caller.store().await?.policy();
            if !policy.allowed(&*self.caller.check()?, Action::Write, None) {
                let detail = "this principal may not change jobs. Use one that may write a key";
                return Err(Problem::new(Code::Forbidden, detail));
            }
        }
        self.get_unchecked(key).await
    }

    /// Reads a key, whether or not the principal may.
    async fn get_unchecked(&self, key: &str) -> Result<Option<UnnamedEntry>, Problem> {
        if let Some(slot) = &self.slot {
            let range = KeyRange::single(key);
            if slot.pending.is_unknown(&range) {
                return Err(slot.defer());
            }
            if let Some(value) = slot.pending.get(key) {
                self.pending_reads.fetch_add(1, Ordering::Relaxed);
                self.store.scheduler.mark_busy(range);
                return Ok(value.map(|value| backend::entry((), value, PENDING_REVISION, None)));
            }
        }
        read_entry(&self.caller, (), self.view.pin(key)).await
    }

    pub(super) async fn list(&self, page: PageRequest) -> Result<Page, Problem> {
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
        let inserted =
            self.slot.as_ref().map_or(Ok(0), |slot| self.pending_inserts(slot, request))?;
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
        self.caller.node.hosted.table_scans.check_defaults(index.name())?;
        let Some(page) = self.view.index_range(index.internal_name(), request) else {
            if !self.store.is_backfill && setup::needs_indexes(&self.caller.node, &self.view) {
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
            if !request.count || reads >= PENDING_READS_MAX {
                return Err(slot.defer());
            }
            inserts += i64::from(value.is_some()) - i64::from(self.view.get(key).is_some());
        }
        Ok(inserts)
    }
}
