//! Reads of keys and pages.

use bytes::Bytes;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::mvcc::range::{RangePage, RangeRequest};
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Action;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_store::Entry;
use hearthdb_store::backend::{Page, PageRequest};

use crate::request::caller::{Caller, Consistency, ResultSize};
use crate::request::problem::Problem;
use crate::transactions::convert::{key_text, new_entry, to_range_request};
use crate::transactions::local_store::LocalStore;
use crate::transactions::setup;

/// A list of up to this length is probably shown to a user, and read again. Its values are cached.
const CACHED_LIST_ENTRIES_MAX: usize = 128;

impl LocalStore {
    pub(super) async fn get(
        &self,
        key: String,
        is_local: bool,
    ) -> Result<Option<Entry<Bytes>>, Problem> {
        let caller = self.caller().await?;
        let range = KeyRange::single(&key);
        let record = self.authorized_view(&caller, &range, is_local, None).await?.pin(&key);
        read_entry(&caller, key, record).await
    }

    pub(super) async fn list(&self, page: PageRequest) -> Result<Page, Problem> {
        let (caller, request) = (self.caller().await?, &to_range_request(&page));
        let store = caller.store().await?;
        // Any view that includes a past revision has the same contents for it.
        let is_local = page.is_local || request.revision.is_some();
        let scan_permit = caller.admit_scan(request).await?;
        let view =
            self.authorized_view(&caller, &request.range, is_local, request.revision).await?;
        let read = |view: View| async move {
            let page = store.range(view, request.clone()).await?;
            let size = ResultSize::unpaced(page_bytes(request, &page));
            Ok::<_, Problem>((page, size))
        };
        let (page, _reservation) = caller.read_and_reserve(view, read).await?;
        drop(scan_permit);
        if !is_local {
            // After a wait for memory, the page is from a newer view.
            self.record_read(page.revision);
        }
        read_entries(&caller, request, page).await
    }

    /// Reads a key as of a `revision` that `view` includes, whether or not the caller may.
    pub async fn get_at(
        caller: &Caller,
        view: &View,
        key: String,
        revision: u64,
    ) -> Result<Option<Entry<Bytes>>, Problem> {
        let mut record = view.pin(&key);
        if record.as_ref().is_none_or(|record| record.revision > revision) {
            let request = RangeRequest::new(KeyRange::single(&key));
            let request = RangeRequest { revision: Some(revision), ..request };
            let mut page = caller.store().await?.range(view.clone(), request).await?;
            record = page.records.pop().map(|(_, record)| record);
        }
        read_entry(caller, key, record).await
    }

    /// Makes whole-table work take small steps. That work itself has a store with current reads.
    pub(super) fn record_client_read(&self, caller: &Caller) {
        if let Some(store) = caller.node.store.get().filter(|_| !self.is_current) {
            store.record_client_read();
        }
    }

    /// Returns a view in which the caller may read `range`.
    pub async fn authorized_view(
        &self,
        caller: &Caller,
        range: &KeyRange,
        ignores_staleness: bool,
        revision: Option<u64>,
    ) -> Result<View, Problem> {
        self.record_client_read(caller);
        let authorize = || caller.authorization.require(&caller.node, Action::Read, "key", range);
        if ignores_staleness || self.reads_locally() {
            // A new permission must not reveal what was deleted before it was granted.
            authorize().await?;
        }
        let view = if ignores_staleness {
            let read = || caller.read(Consistency::Local, revision);
            setup::retry_during_setup(&caller.node, read).await?.0
        } else {
            self.read_view(caller).await?
        };
        authorize().await?;
        Ok(view)
    }
}

pub(super) async fn read_entry<K>(
    caller: &Caller,
    name: K,
    record: Option<PinnedRecord>,
) -> Result<Option<Entry<Bytes, K>>, Problem> {
    let Some(record) = record else { return Ok(None) };
    let store = caller.store().await?;
    let value = match record.try_read() {
        Some(value) => value,
        None => {
            // An attempt keeps the value. If it kept the reservation too, attempts could deadlock.
            let _reservation = Box::pin(caller.reserve(record.value_bytes())).await?;
            Box::pin(store.read_value(&record)).await?
        }
    };
    Ok(Some(new_entry(store, name, &record, value)))
}

/// Returns the memory that [`read_entries`] needs.
pub(super) fn page_bytes(request: &RangeRequest, page: &RangePage) -> usize {
    let value_bytes = |it: &PinnedRecord| if request.count_values { it.value_bytes() } else { 0 };
    page.records.iter().map(|(key, record)| key.len() + value_bytes(record)).sum()
}

/// Completes a page with its values, if the request counts them.
pub(super) async fn read_entries(
    caller: &Caller,
    request: &RangeRequest,
    page: RangePage,
) -> Result<Page, Problem> {
    let store = caller.store().await?;
    let (keys, records): (Vec<_>, Vec<_>) = page.records.into_iter().unzip();
    let values = if request.count_values {
        let is_scan =
            CACHED_LIST_ENTRIES_MAX < if page.has_more { request.limit } else { keys.len() };
        store.read_values(&records, is_scan).await?
    } else {
        vec![Bytes::new(); records.len()]
    };
    let mut entries = Vec::with_capacity(keys.len());
    for ((key, record), value) in keys.iter().zip(&records).zip(values) {
        entries.push(new_entry(store, key_text(key)?, record, value));
    }
    Ok(Page {
        revision: page.revision,
        entries,
        has_more: page.has_more,
        count: page.count.unwrap_or_default(),
    })
}
