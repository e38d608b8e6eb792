//! Follows a table in this node's copy of the store, for backfills, row checks and search indexes.
//!
//! A follower opens a [`TableWatch`], and then makes a [`TablePass`]. Each row is therefore either read
//! by the pass, or written later and seen by the watch.
//!
//! Each page of a pass is read from the current state, and not from one revision. A pass therefore keeps
//! neither a view nor the history alive. Once the watch has reached the revision of the last page, it has
//! reported every row that changed meanwhile.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;

use hearthdb_model::limits::{BULK_PAGE_BYTES_MAX, BULK_PAGE_ROWS_MAX};
use hearthdb_raft::{RaftStore, ReadError, WatchError};
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::state::event::{Change, Event};
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};

use crate::request::node_state::NodeState;

/// A key, and its record unless it was deleted.
pub type Row = (Key, Option<PinnedRecord>);

/// Waits until the store of a member is open, however long its cluster takes to form.
pub async fn wait_for_store(node: &NodeState) -> &RaftStore {
    loop {
        if let Ok(store) = node.store().await {
            return store;
        }
    }
}

/// A pass over the rows that a table had when it began. With later ones, it might never end.
pub struct TablePass {
    /// `None` after the last page.
    rest: Option<KeyRange>,
    start_revision: u64,
    /// The rows that have not been written after this revision are skipped.
    pub known_revision: u64,
    /// The revision of the latest page.
    pub revision: u64,
    /// An upper bound of the number of rows that it has yet to visit.
    pub rows_remaining: u64,
}

impl TablePass {
    pub fn begin(raft: &RaftStore, prefix: &str) -> Result<Self, ReadError> {
        let (view, _) = raft.local_view()?;
        let range = KeyRange::prefix(prefix);
        Ok(Self {
            rows_remaining: view.count_client_keys(&range),
            rest: Some(range),
            start_revision: view.revision(),
            known_revision: 0,
            revision: view.revision(),
        })
    }

    /// Returns the next rows, which may be none. Returns `None` after the last page.
    pub fn next_page(&mut self, raft: &RaftStore) -> Result<Option<Vec<Row>>, ReadError> {
        let Some(rest) = &self.rest else { return Ok(None) };
        let (view, _) = raft.local_view()?;
        let records = view.client_keys(rest);
        let records = records.filter(|record| record.created_revision() <= self.start_revision);
        let records = Vec::from_iter(records.take(BULK_PAGE_ROWS_MAX));
        let last = records.last().filter(|_| records.len() == BULK_PAGE_ROWS_MAX);
        let rest = last.map(|record| rest.after(record.key()));
        self.rows_remaining = match rest {
            Some(_) => self.rows_remaining.saturating_sub(records.len() as u64),
            None => 0,
        };
        let records = records.into_iter().filter(|record| record.revision > self.known_revision);
        let rows = records.map(|record| (Key::from(record.key()), Some(view.pin_record(record))));
        let page = Vec::from_iter(rows);
        self.rest = rest;
        self.revision = view.revision();
        Ok(Some(page))
    }
}

/// The changes of a table. It outlasts an outage of the cluster.
pub struct TableWatch(Watcher);

impl TableWatch {
    /// Begins after the revision `after`, or else at this node's current one.
    pub async fn open(
        raft: &RaftStore,
        prefix: &str,
        after: Option<u64>,
    ) -> Result<Self, WatchError> {
        let mut watcher = raft.watch_local(KeyRange::prefix(prefix), after).await?;
        watcher.outlive_outages();
        Ok(Self(watcher))
    }

    /// Returns the last revision whose events have all been delivered.
    pub fn revision(&mut self) -> u64 {
        self.0.position().last_complete_revision()
    }

    /// Waits for up to a page of events, or until the watch has reached the revision `until`. The watch has
    /// ended unless the outcome is [`WatchOutcome::Events`]. A cancelled call loses no event.
    pub async fn next(&mut self, until: Option<u64>) -> (VecDeque<Event>, WatchOutcome) {
        let mut events = VecDeque::new();
        let outcome = poll_fn(|cx| match self.0.poll_events(cx, BULK_PAGE_ROWS_MAX, &mut events) {
            Poll::Pending if until.is_some_and(|until| until <= self.revision()) => {
                Poll::Ready(WatchOutcome::Events)
            }
            poll => poll,
        });
        let outcome = outcome.await;
        (events, outcome)
    }
}

/// Returns the rows as `events` have left them, in the same order.
pub fn changed_rows(events: VecDeque<Event>) -> Vec<Row> {
    let row = |event: Event| match event.change {
        Change::Put(record) => (event.key, Some(record)),
        Change::Deleted | Change::Expired => (event.key, None),
    };
    events.into_iter().filter(|event| !event.key.is_internal()).map(row).collect()
}

/// Rows whose values are read together.
#[derive(Default)]
pub struct RowBatch {
    /// Each key, and whether it has a record.
    pub keys: Vec<(Key, bool)>,
    pub records: Vec<PinnedRecord>,
}

/// Divides `rows` into batches, each of which ends once its values have [`BULK_PAGE_BYTES_MAX`].
pub fn batches(rows: Vec<Row>) -> impl Iterator<Item = RowBatch> {
    let mut rows = rows.into_iter();
    std::iter::from_fn(move || {
        let mut batch = RowBatch::default();
        let mut bytes = 0;
        while bytes < BULK_PAGE_BYTES_MAX
            && let Some((key, record)) = rows.next()
        {
            batch.keys.push((key, record.is_some()));
            bytes += record.as_ref().map_or(0, |record| record.value_bytes());
            batch.records.extend(record);
        }
        (!batch.keys.is_empty()).then_some(batch)
    })
}
