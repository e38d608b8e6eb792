//! `/v1/changes`: the history by transaction, and its summary by minute and table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hearthdb_api::changes::{self as api, ChangeCount, ChangePage, ChangeSummary, KeyVersion};
use hearthdb_api::encoding::Base64;
use hearthdb_api::history::KeyEvent;
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_api::tables::CATALOG_PREFIX;
use hearthdb_raft::HistoryClock;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::caller::{Caller, Consistency, ResultSize};
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::transactions::{ChangeOutline, ChangeScan, Effect, Transaction};
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::event::{Change, Event, EventId};
use hearthdb_state::state::policy::Action;
use hearthdb_state::state::record::PinnedRecord;

use crate::api::list::key_json_bytes;
use crate::extract::consistency::read_view;
use crate::extract::encoding::ValueEncoding;
#[cfg(test)]
use crate::extract::range::RangeQuery;
use crate::extract::range::Selection;
use crate::extract::time::{format_time, require_clock};
use crate::openapi::errors;
use crate::response::{PAGE_BYTES_MAX, content_type, json_string_bytes};

const PARAMETERS: [&str; 5] = ["prefix", "start", "end", "after", "until"];
const LIMIT_DEFAULT: u64 = 100;
const ENCODING: ValueEncoding = ValueEncoding { text: true };
/// Upper bound on the JSON size of a page, transaction, change, version or count, without the keys and
/// values in it.
const ITEM_JSON_BYTES: usize = 256;
/// Number of counts after which a summary ends with its transaction. At twice as many, the further
/// tables of that transaction count as one without a name.
const COUNTS_MAX: usize = 1000;
/// Maximum length of the name of a table in a summary.
const TABLE_BYTES_MAX: usize = 128;
const MINUTE_SECONDS: u64 = 60;

errors!(ChangeErrors: InvalidParameter, FutureRevision, Compacted, KeyTooLong, Overloaded, NoLeader,
    ReadFailed);

/// The query parameters that select a part of the history.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PeriodQuery {
    /// The revision after which to start, or the previous page's `next`. The default is the oldest
    /// readable revision.
    #[param(pattern = "^[0-9]{1,19}(\\.[1-9][0-9]{0,8})?$")]
    after: Option<String>,
    /// The last revision to include. The default is the current one.
    #[param(minimum = 1)]
    until: Option<u64>,
}

/// The size of a page.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct LimitQuery {
    /// Maximum number of changes to return. A page also ends once it exceeds 4 MiB.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
}

/// List transactions
///
/// Returns the transactions that changed the selected keys, oldest first, with each key before and
/// after. The keys of queues, schedules and jobs are included only if the selection starts among them.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/changes", tag = "keys", operation_id = "kv_changes",
    params(RangeQuery, PeriodQuery, LimitQuery),
    responses((status = 200, description = "A page of transactions", body = ChangePage), ChangeErrors),
))]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let params = Parameters::parse(&uri, &[&PARAMETERS[..], &["limit"]].concat())?;
    let limit = params.limit(LIMIT_DEFAULT, PAGE_KEYS_MAX.into())?;
    let store = caller.store().await?;
    let permit = caller.admit(Work::Scan).await?;
    let (scan, view, headers) = start_scan(&caller, &uri, &params).await?;
    let clock = require_clock(&caller, &view).await?;
    let scan = &scan;
    let read = |view| async move {
        let read = move |scan: &ChangeScan, state: &State| scan.read(state, limit, PAGE_BYTES_MAX);
        let (transactions, next) = store.scan_changes(view, scan.clone(), read).await?;
        let bytes = ITEM_JSON_BYTES + transactions.iter().map(memory_bytes).sum::<usize>();
        Ok::<_, Problem>(((transactions, next, bytes), ResultSize::unpaced(bytes)))
    };
    let ((transactions, next, bytes), reservation) = caller.read_and_reserve(view, read).await?;
    caller.pace(Cost::of_bytes(bytes)).await?;
    drop(permit);
    let records = Vec::from_iter(transactions.iter().flat_map(records).cloned());
    let mut values = store.read_values(&records, true).await?.into_iter();
    let now_ms = store.now_ms();
    let convert = |transaction| to_item(transaction, &mut values, &caller, &clock, now_ms);
    let page = ChangePage {
        revision: scan.until,
        items: transactions.iter().map(convert).collect(),
        next: next.map(|position| position.to_string()),
    };
    Ok((headers, reservation.into_response(&page)?).into_response())
}

async fn start_scan(
    caller: &Caller,
    uri: &Uri,
    params: &Parameters,
) -> Result<(ChangeScan, View, HeaderMap), Problem> {
    let range = Selection::from_query(uri)?.range;
    let after = params.get("after").map(str::parse).transpose();
    let after = after.map_err(|reason: String| invalid_parameter(format!("after: {reason}")))?;
    let until = params.number("until", 1, u64::MAX)?;
    let (view, headers) = read_view(caller, Consistency::Linearizable, None).await?;
    let after = after.unwrap_or(EventId::end_of(view.compacted_revision()));
    Ok((ChangeScan { range, after, until: until.unwrap_or(view.revision()) }, view, headers))
}

/// Returns the records of a key before and after a change.
fn versions(event: &Event) -> [Option<&PinnedRecord>; 2] {
    match &event.change {
        Change::Put(record) => [event.previous.as_ref(), Some(record)],
        Change::Deleted | Change::Expired => [event.previous.as_ref(), None],
    }
}

/// Returns the records whose values [`to_item`] takes, in order.
fn records(transaction: &Transaction) -> impl Iterator<Item = &PinnedRecord> {
    transaction.revert.iter().chain(transaction.events.iter().flat_map(versions).flatten())
}

/// Returns an upper bound on the memory of a transaction's values and JSON.
fn memory_bytes(transaction: &Transaction) -> usize {
    let keys = transaction.events.iter().map(|event| &event.key).chain(&transaction.other_keys);
    let records = records(transaction).map(|record| {
        let value_bytes = record.value_bytes();
        json_string_bytes(record.content_type())
            + value_bytes
            + ENCODING.memory_bytes(value_bytes as u64)
    });
    let parts = keys.map(key_json_bytes).chain(records);
    ITEM_JSON_BYTES + parts.map(|bytes| ITEM_JSON_BYTES + bytes).sum::<usize>()
}

fn to_item(
    transaction: &Transaction,
    values: &mut impl Iterator<Item = Bytes>,
    caller: &Caller,
    clock: &HistoryClock,
    now_ms: u64,
) -> api::Transaction {
    // Any client may have written the key. A transaction with another value is an ordinary one.
    let reverts = transaction.revert.as_ref().and_then(|_| values.next());
    let reverts = reverts.and_then(|json| serde_json::from_slice(&json).ok());
    let mut to_version = |record: &PinnedRecord| {
        let (value, text) = ENCODING.fields(values.next().unwrap_or_default());
        KeyVersion {
            text,
            value,
            content_type: content_type(record).map(Into::into),
            expires_in_ms: record.expires_in_ms(now_ms),
            session: record.session(),
        }
    };
    let changes = transaction.events.iter().map(|event| {
        let [before, after] = versions(event).map(|record| record.map(&mut to_version));
        api::Change {
            key: event.key.to_string_lossy().into_owned(),
            key_base64: event.key.as_binary().map(|key| Base64(Bytes::copy_from_slice(key))),
            event: match event.change {
                Change::Put(_) => KeyEvent::Put,
                Change::Deleted => KeyEvent::Delete,
                Change::Expired => KeyEvent::Expire,
            },
            before,
            after,
        }
    });
    let may_read =
        |key: &&Key| caller.authorize(Action::Read, "key", &KeyRange::single(*key)).is_ok();
    let other_keys = transaction.other_keys.iter().filter(may_read);
    api::Transaction {
        revision: transaction.revision,
        time: transaction.clock_ms.map(|clock_ms| format_time(clock.time_of(clock_ms))),
        changes: changes.collect(),
        other_changes: transaction.other_changes,
        other_keys: other_keys.map(|key| key.to_string_lossy().into_owned()).collect(),
        job_changes: transaction.job_changes,
        reverts: reverts.unwrap_or_default(),
    }
}

/// Count changes
///
/// Returns the numbers of the transactions and changes that `GET /v1/changes` would list, for each
/// minute and table.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/changes/summary", tag = "keys", operation_id = "kv_change_summary",
    params(RangeQuery, PeriodQuery),
    responses((status = 200, description = "A page of counts", body = ChangeSummary), ChangeErrors),
))]
pub(crate) async fn summary(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let params = Parameters::parse(&uri, &PARAMETERS)?;
    let store = caller.store().await?;
    let reservation =
        caller.reserve(2 * COUNTS_MAX * (ITEM_JSON_BYTES + 6 * TABLE_BYTES_MAX)).await?;
    let _permit = caller.admit(Work::Scan).await?;
    let (scan, view, headers) = start_scan(&caller, &uri, &params).await?;
    let clock = require_clock(&caller, &view).await?;
    let count = move |scan: &ChangeScan, state: &State| {
        let mut counter = ChangeCounter::new(state, clock);
        let next = scan.outline(state, |change| counter.add(change))?;
        Ok(ChangeSummary {
            revision: scan.until,
            items: counter.into_counts(),
            next: next.map(|position| position.to_string()),
        })
    };
    let page = store.scan_changes(view, scan, count).await?;
    Ok((headers, reservation.into_response(&page)?).into_response())
}

/// Counts changes by minute and table.
struct ChangeCounter {
    /// The prefixes of the declared and the indexed tables.
    tables: BTreeSet<Key>,
    clock: HistoryClock,
    /// The revision of the last change, and its minute since the Unix epoch.
    revision: u64,
    minute: u64,
    counts: BTreeMap<(u64, Key), ChangeCount>,
}

impl ChangeCounter {
    fn new(state: &State, clock: HistoryClock) -> Self {
        let catalog = state.scan_prefix(CATALOG_PREFIX).take(PAGE_KEYS_MAX.into());
        let declared = catalog.map(|entry| Key::from(&entry.key()[CATALOG_PREFIX.len()..]));
        let indexed = state.indexes.iter().map(|index| index.definition.prefix().into());
        let tables = declared.chain(indexed).filter(|it| (1..=TABLE_BYTES_MAX).contains(&it.len()));
        Self { tables: tables.collect(), clock, revision: 0, minute: 0, counts: BTreeMap::new() }
    }

    /// Counts `change`, or returns `false` if the page is full.
    fn add(&mut self, change: ChangeOutline<'_>) -> bool {
        if change.revision != self.revision {
            if self.counts.len() >= COUNTS_MAX {
                return false;
            }
            let time = self.clock.time_of(change.clock_ms.unwrap_or(0));
            let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            (self.revision, self.minute) = (change.revision, seconds / MINUTE_SECONDS);
        }
        let is_full = self.counts.len() + 1 >= 2 * COUNTS_MAX;
        let table = if is_full { &[] } else { self.table_of(change.key) };
        let first = || ChangeCount { first_revision: change.revision, ..ChangeCount::default() };
        let count = self.counts.entry((self.minute, table.into())).or_insert_with(first);
        count.transactions += u64::from(count.last_revision != change.revision);
        count.last_revision = change.revision;
        match change.effect {
            Effect::Created => count.created += 1,
            Effect::Updated => count.updated += 1,
            Effect::Removed => count.deleted += 1,
        }
        true
    }

    /// Returns the longest table that has `key`, or else the key up to its first slash.
    fn table_of<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let key = &key[..key.len().min(TABLE_BYTES_MAX)];
        let earlier = self.tables.range(..=Key::from(key)).rev();
        let mut related = earlier.take_while(|table| table.first() == key.first());
        match related.find(|table| key.starts_with(table)) {
            Some(table) => &key[..table.len()],
            // A leading slash, as etcd's clients use, names no folder.
            None => &key[..key.iter().skip(1).position(|it| *it == b'/').map_or(0, |at| at + 2)],
        }
    }

    fn into_counts(self) -> Vec<ChangeCount> {
        let counts = self.counts.into_iter().map(|((minute, table), count)| ChangeCount {
            minute: format_time(UNIX_EPOCH + Duration::from_secs(minute * MINUTE_SECONDS)),
            table: table.to_string_lossy().into_owned(),
            ..count
        });
        counts.collect()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn clients_and_the_store_agree_on_the_key_of_a_revert() {
        assert_eq!(
            hearthdb_api::changes::REVERT_KEY,
            hearthdb_state::mvcc::transactions::REVERT_KEY
        );
    }
}
