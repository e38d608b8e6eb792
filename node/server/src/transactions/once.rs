//! Reads and writes the record of an exactly-once request, as a part of its transaction.

use std::collections::HashMap;
use std::num::NonZeroU64;

use bytes::Bytes;
use hearthdb_model::limits::TTL_MS_MAX;
use hearthdb_state::command::key::Key;
use hearthdb_state::command::once_key::{UserHash, user_of};
use hearthdb_state::command::op::{Condition, Txn, TxnOp};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::once::OnceInFlight;
use parking_lot::Mutex;

use crate::request::caller::Caller;
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;
use crate::transactions::convert::has_revision;

/// The size of this node's records in flight. Without it, a burst of requests would pass every limit.
#[derive(Default)]
pub(super) struct RecordsInFlight(Mutex<Sizes>);

#[derive(Default)]
struct Sizes {
    total_bytes: u64,
    /// Entries that reach zero are removed.
    by_user: HashMap<UserHash, u64>,
}

/// Counts a record as in flight, until it is dropped.
pub(super) struct RecordPermit<'a> {
    records: &'a RecordsInFlight,
    user: UserHash,
    bytes: u64,
}

impl RecordsInFlight {
    fn admit(
        &self,
        view: &State,
        key: &Key,
        bytes: u64,
        bytes_max: u64,
    ) -> Option<RecordPermit<'_>> {
        let user = user_of(key)?;
        let mut sizes = self.0.lock();
        let user_bytes = sizes.by_user.get(&user).copied().unwrap_or(0);
        let in_flight = OnceInFlight { user_bytes, total_bytes: sizes.total_bytes };
        if !view.has_capacity_for_once(key, bytes_max, in_flight) {
            return None;
        }
        sizes.total_bytes += bytes;
        sizes.by_user.insert(user, user_bytes + bytes);
        Some(RecordPermit { records: self, user, bytes })
    }
}

impl Drop for RecordPermit<'_> {
    fn drop(&mut self) {
        let mut sizes = self.records.0.lock();
        sizes.total_bytes -= self.bytes;
        if let Some(bytes) = sizes.by_user.remove(&self.user).filter(|bytes| *bytes > self.bytes) {
            sizes.by_user.insert(self.user, bytes - self.bytes);
        }
    }
}

pub(super) fn read_record(view: &State, key: &Key) -> Option<Bytes> {
    // An internal value is always inline.
    view.get(key).map(|record| Bytes::copy_from_slice(record.inline_value().unwrap_or_default()))
}

/// Makes `txn` require that `key` is still absent, and store `record` there.
///
/// An attempt that has failed has no record. It still needs the condition, because the pending writes
/// of a duplicate may have caused its error.
pub(super) async fn add_record<'a>(
    in_flight: &'a RecordsInFlight,
    caller: &Caller,
    txn: &mut Txn,
    key: Key,
    record: Option<Bytes>,
) -> Result<Option<RecordPermit<'a>>, Problem> {
    txn.conditions.push(Condition { key: key.clone(), predicate: has_revision(None) });
    let Some(value) = record else { return Ok(None) };
    let (store, window) = (caller.store().await?, caller.node.timeouts.once_window);
    let bytes_max = store.idempotency_bytes_max();
    let bytes = (key.len() + value.len()) as u64;
    let Some(permit) = in_flight.admit(&*store.unchecked_view()?, &key, bytes, bytes_max) else {
        let detail = format!(
            "Idempotency-Key: this user's share of idempotency.bytes_max ({bytes_max} bytes) is used \
             up. Retry when its results expire, within {window:?}, or raise that limit on every node"
        );
        return Err(Problem::new(Code::IdempotencyFull, detail).with_limit(Limit::IdempotencyBytes));
    };
    let ttl_ms =
        NonZeroU64::new(u64::try_from(window.as_millis()).unwrap_or(u64::MAX).min(TTL_MS_MAX));
    txn.then.push(TxnOp::Put { key, value, content_type: String::new(), ttl_ms, session: None });
    Ok(Some(permit))
}
