//! Lists the changes in a range by transaction, and counts them.
//!
//! A *transaction* is all changes of one revision. These reads scan the value log, and need no
//! tombstones. Unlike a watch, they also tell what a transaction changed outside of the range.

use std::io;

use hearthdb_model::keys::{
    DELETED_WEB_SESSION_PREFIX, JOB_RECORD_PREFIX, QUEUE_PREFIX, SCHEDULE_PREFIX,
    WEB_SESSION_PREFIX, WORKER_PREFIX,
};

use crate::command::key::{Key, KeyRange};
use crate::mvcc::changes::{EventCursor, read_change, read_event};
use crate::mvcc::replica::fetch_changes;
use crate::state::contents::State;
use crate::state::event::{Change, Event, EventId};
use crate::state::history::{ChangeV1, OutcomeV1, PreviousV1};
use crate::state::record::PinnedRecord;
use crate::value_log::ValueLog;
use crate::value_log::reader::FrameReader;

/// The key that a revert puts and deletes first in each of its transactions, to say what it undoes.
pub const REVERT_KEY: &str = "hearth/revert";
/// The prefixes of the keys that Hearth maintains for an application. Its own code changes them along
/// with rows, but they are no part of the rows' consistency.
const BOOKKEEPING_PREFIXES: [&str; 6] = [
    JOB_RECORD_PREFIX,
    QUEUE_PREFIX,
    "hearth/releases",
    SCHEDULE_PREFIX,
    WORKER_PREFIX,
    REVERT_KEY,
];
/// Number of changes after which a scan ends with the current revision. They take about 0.2 s.
const SCANNED_CHANGES_MAX: usize = 256 << 10;
/// Maximum length of [`Transaction::other_keys`].
pub const OTHER_KEYS_MAX: usize = 8;

/// Selects the changes in `range` after the position `after`, up to the revision `until`. Internal keys
/// are never selected, and bookkeeping only by a range that starts within it.
#[derive(Debug, Clone)]
pub struct ChangeScan {
    /// The keys.
    pub range: KeyRange,
    /// It must not be compacted.
    pub after: EventId,
    /// It must not exceed the revision of the state.
    pub until: u64,
}

/// The selected changes of one revision, or those of them that are on one page.
#[derive(Debug)]
pub struct Transaction {
    /// The revision.
    pub revision: u64,
    /// The cluster clock at the transaction or up to a second earlier, if it is still known.
    pub clock_ms: Option<u64>,
    /// The selected changes.
    pub events: Vec<Event>,
    /// The number of its changes outside of the range, except for bookkeeping and web sessions.
    pub other_changes: u64,
    /// The number of the rows of waiting jobs that it has changed, and that are not selected.
    pub job_changes: u64,
    /// The first of their keys in each folder.
    pub other_keys: Vec<Key>,
    /// The value that it gave [`REVERT_KEY`].
    pub revert: Option<PinnedRecord>,
}

/// The effect of a change on its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The key did not exist before.
    Created,
    /// The key exists before and after.
    Updated,
    /// The key was deleted, or expired.
    Removed,
}

/// A selected change, without its records.
#[derive(Debug, Clone, Copy)]
pub struct ChangeOutline<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The revision.
    pub revision: u64,
    /// See [`Transaction::clock_ms`].
    pub clock_ms: Option<u64>,
    /// The effect on the key.
    pub effect: Effect,
}

fn is_bookkeeping(key: &[u8]) -> bool {
    BOOKKEEPING_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

/// Returns whether `key` belongs to a web session. A revert leaves those alone, so they must not keep it
/// from undoing the rest of their transaction.
fn is_web_session(key: &[u8]) -> bool {
    [WEB_SESSION_PREFIX, DELETED_WEB_SESSION_PREFIX].iter().any(|it| key.starts_with(it.as_bytes()))
}

/// Returns whether `key` is that of a job that waits for an attempt: `NAME/STATE/DUE/ID` in the queues.
fn is_waiting_job(key: &[u8]) -> bool {
    let rest = key.strip_prefix(QUEUE_PREFIX.as_bytes());
    let state = rest.and_then(|rest| rest.split(|byte| *byte == b'/').nth(1));
    matches!(state, Some(b"waiting" | b"scheduled" | b"retrying"))
}

fn is_internal(key: &[u8]) -> bool {
    key.starts_with(crate::command::key::INTERNAL_KEY_PREFIX.as_bytes())
}

impl ChangeScan {
    /// Returns transactions with up to `events_max` changes, and the position after which to continue,
    /// unless that was all. A page also ends once its keys and values take `bytes_max`, and may be
    /// empty. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if no member can read a change.
    pub fn read(
        &self,
        state: &State,
        events_max: usize,
        bytes_max: usize,
    ) -> io::Result<(Vec<Transaction>, Option<EventId>)> {
        let log = &state.history.log;
        let mut lookups = FrameReader::new(log);
        let mut transactions = Vec::<Transaction>::new();
        let (mut events, mut bytes) = (0, 0);
        let next = self.run(state, |change, address| {
            let is_selected = self.selects(change.key);
            if is_selected && (events >= events_max || bytes >= bytes_max) {
                return Ok(false);
            }
            if transactions.last().is_none_or(|last| last.revision != change.revision) {
                transactions.pop_if(|last| last.events.is_empty());
                bytes += transactions.last().map_or(0, Transaction::other_bytes);
                transactions.push(Transaction::new(change.revision));
            }
            let Some(transaction) = transactions.last_mut() else { return Ok(false) };
            if is_selected {
                let event = read_event(&mut lookups, log, change)?;
                let current = match &event.change {
                    Change::Put(record) => Some(record),
                    Change::Deleted | Change::Expired => None,
                };
                let records = current.into_iter().chain(&event.previous);
                bytes += event.key.len() + records.map(|it| it.value_bytes()).sum::<usize>();
                events += 1;
                if transaction.events.is_empty() {
                    transaction.clock_ms = log.time_of_change(change.revision, address);
                }
                transaction.events.push(event);
            } else if change.position == 1 && change.key == REVERT_KEY.as_bytes() {
                if let Change::Put(record) = read_event(&mut lookups, log, change)?.change {
                    transaction.revert = Some(record);
                }
            } else if is_waiting_job(change.key) {
                transaction.job_changes += 1;
            } else if !is_internal(change.key)
                && !is_bookkeeping(change.key)
                && !is_web_session(change.key)
            {
                transaction.add_other(change.key);
            }
            Ok(true)
        })?;
        // The next page must scan a transaction from its start, unless this one has a part of it.
        let unlisted = transactions.pop_if(|last| last.events.is_empty());
        let restart = |next: EventId| match unlisted {
            Some(it) if it.revision > next.last_complete_revision() => {
                EventId::end_of(it.revision - 1)
            }
            _ => next,
        };
        Ok((transactions, next.map(restart)))
    }

    /// Passes the selected changes to `visit`, until that returns `false` to refuse one. Returns the
    /// position after which to continue, unless that was all. Fails like [`ChangeScan::read`].
    pub fn outline(
        &self,
        state: &State,
        mut visit: impl FnMut(ChangeOutline<'_>) -> bool,
    ) -> io::Result<Option<EventId>> {
        self.run(state, |ChangeV1 { key, revision, outcome, previous, .. }, address| {
            if !self.selects(key) {
                return Ok(true);
            }
            let effect = match (outcome, previous) {
                (OutcomeV1::Removed(_), _) => Effect::Removed,
                (OutcomeV1::Put(_), PreviousV1::Absent) => Effect::Created,
                (OutcomeV1::Put(_), _) => Effect::Updated,
            };
            let clock_ms = state.history.log.time_of_change(revision, address);
            Ok(visit(ChangeOutline { key, revision, clock_ms, effect }))
        })
    }

    fn selects(&self, key: &[u8]) -> bool {
        self.range.contains(key)
            && !is_internal(key)
            && (!is_bookkeeping(key) || is_bookkeeping(&self.range.start))
    }

    /// Offers every change to `visit`, with its address, until that refuses one. A change that this node
    /// cannot read comes from another member, and has the address of the mark before it.
    fn run(
        &self,
        state: &State,
        mut visit: impl FnMut(ChangeV1<'_>, u64) -> io::Result<bool>,
    ) -> io::Result<Option<EventId>> {
        let log = &state.history.log;
        let mut scanned = 0;
        let mut offer = |change: ChangeV1<'_>, address| {
            let is_spent = scanned >= SCANNED_CHANGES_MAX && change.position == 1;
            scanned += 1;
            Ok(!is_spent && visit(change, address)?)
        };
        let mut after = self.after;
        while after < EventId::end_of(self.until) {
            let local = match self.run_locally(log, &mut after, &mut offer) {
                Ok(next) => return Ok(next),
                Err(error) => error,
            };
            let mut is_accepted = true;
            let cursor = EventCursor::new(KeyRange::all(), after, usize::MAX);
            after = fetch_changes(log, cursor, self.until, local, |change| {
                is_accepted = offer(change, log.seek(change.revision, change.position))?;
                Ok(is_accepted)
            })?;
            if !is_accepted {
                return Ok(Some(after));
            }
        }
        Ok(None)
    }

    /// Like [`ChangeScan::run`], but reads only this node's changes, and advances `after` past each.
    fn run_locally(
        &self,
        log: &ValueLog,
        after: &mut EventId,
        mut visit: impl FnMut(ChangeV1<'_>, u64) -> io::Result<bool>,
    ) -> io::Result<Option<EventId>> {
        let mut frames = FrameReader::new(log);
        let (revision, position) = after.next_event();
        let mut address = log.seek(revision, position);
        while address < log.end() {
            let (change, next) = read_change(&mut frames, address)?;
            let id = EventId::within_revision(change.revision, change.position);
            if change.revision > self.until {
                break;
            }
            if id > *after {
                if !visit(change, address)? {
                    return Ok(Some(id.before_event()));
                }
                *after = id;
            }
            address = next;
        }
        Ok(None)
    }
}

impl Transaction {
    fn new(revision: u64) -> Self {
        Self {
            revision,
            clock_ms: None,
            events: Vec::new(),
            other_changes: 0,
            job_changes: 0,
            other_keys: Vec::new(),
            revert: None,
        }
    }

    fn add_other(&mut self, key: &[u8]) {
        fn folder(key: &[u8]) -> &[u8] {
            &key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
        }
        self.other_changes += 1;
        if self.other_keys.len() < OTHER_KEYS_MAX
            && self.other_keys.iter().all(|other| folder(other) != folder(key))
        {
            self.other_keys.push(key.into());
        }
    }

    /// Returns the size of `other_keys` and of `revert`.
    fn other_bytes(&self) -> usize {
        let keys = self.other_keys.iter().map(|key| key.len());
        keys.chain(self.revert.as_ref().map(|record| record.value_bytes())).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::op::TxnOp;
    use crate::testing::fixtures::{state_after, txn_of, txn_put};

    #[test]
    fn pages_of_any_size_have_each_change_once_and_count_the_others() {
        let write = |keys: &str| {
            txn_of(keys.split(' ').map(|key| match key.strip_prefix('-') {
                Some(key) => TxnOp::Delete { key: key.into() },
                None => txn_put(key, b"v"),
            }))
        };
        let state = state_after(
            [
                "b/1 a/1 b/2 a/2 c/1",
                "b/1",
                "hearth/queues/q/waiting/1/1 web_sessions/1 a/1",
                "hearth/revert -hearth/revert b/3 -a/1 a/3",
            ]
            .map(write),
        );
        for events_max in 1..=5 {
            let mut found = Vec::<(u64, Vec<Key>, u64, bool)>::new();
            let mut after = Some(EventId::end_of(0));
            while let Some(position) = after {
                let range = KeyRange::prefix("a/");
                let scan = ChangeScan { range, after: position, until: state.revision() };
                let page;
                (page, after) = scan.read(&state, events_max, usize::MAX).unwrap();
                for part in page {
                    found.extend(
                        (found.last().map(|it| it.0) != Some(part.revision))
                            .then(|| (part.revision, Vec::new(), 0, false)),
                    );
                    let whole = found.last_mut().unwrap();
                    whole.1.extend(part.events.into_iter().map(|event| event.key));
                    whole.2 += part.other_changes;
                    whole.3 |= part.revert.is_some();
                }
            }
            let keys = |text: &str| Vec::from_iter(text.split(' ').map(Key::from));
            let expected = [
                (1, keys("a/1 a/2"), 3, false),
                (3, keys("a/1"), 0, false),
                (4, keys("a/1 a/3"), 1, true),
            ];
            assert_eq!(found, expected, "pages of {events_max}");
        }
    }
}
