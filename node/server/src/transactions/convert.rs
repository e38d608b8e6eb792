//! Conversions between the types of the typed store and those of the state machine.
//!
//! The former are subsets with text keys, so that the HTTP client can implement all of them too.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{AddOptions, Op, Precondition, Predicate, Txn, TxnOp};
use hearthdb_state::command::reply::{Reply, SessionError, TxnError, TxnResult};
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_store::Entry;
use hearthdb_store::backend::{
    self, CONTENT_TYPE, Condition, Expiry, Operation, PageRequest, Projection, Write, Written,
};

use crate::request::problem::{Code, Problem};
use crate::transactions::catalog;

/// A page ends with the entry that makes it reach this size. A stream keeps its page without a
/// reservation, so this is less than for the HTTP API.
const PAGE_BYTES_MAX: usize = 256 * 1024;

pub(super) fn key_text(key: &Key) -> Result<String, Problem> {
    str::from_utf8(key).map(str::to_owned).map_err(|_| {
        let detail = format!("the key {:?} is not UTF-8. Delete it", key.to_string_lossy());
        Problem::new(Code::UnexpectedValue, detail)
    })
}

pub(super) fn new_entry<K>(
    store: &hearthdb_raft::RaftStore,
    name: K,
    record: &PinnedRecord,
    value: Bytes,
) -> Entry<Bytes, K> {
    let time_left = |at_ms: u64| Duration::from_millis(at_ms.saturating_sub(store.now_ms()));
    backend::entry(name, value, record.revision, record.expires_at_ms().map(time_left))
}

pub(super) fn to_range(range: &backend::KeyRange) -> KeyRange {
    let (start, end) = (Key::from(&range.start), range.end.as_ref().map(Key::from));
    KeyRange::prefix(&range.prefix).intersect(&KeyRange { start, end })
}

pub(super) fn to_range_request(page: &PageRequest) -> RangeRequest {
    let count = page.projection == Projection::Count;
    RangeRequest {
        after: page.after.as_ref().map(Key::from),
        offset: page.offset,
        revision: page.revision,
        limit: if count { 0 } else { page.limit.into() },
        bytes_max: PAGE_BYTES_MAX,
        count_values: page.projection == Projection::Entries,
        reverse: page.is_reverse,
        count,
        ..RangeRequest::new(to_range(&page.range))
    }
}

/// Returns the predicate that a key has `revision`, or does not exist.
pub(super) fn has_revision(revision: Option<u64>) -> Predicate {
    let precondition = revision.map(|revision| Precondition::Revisions(vec![revision]));
    Predicate::Precondition(precondition.unwrap_or(Precondition::Absent))
}

pub(super) fn to_op(write: Write) -> Op {
    let precondition = |condition| match condition {
        Condition::Absent => Precondition::Absent,
        Condition::Exists => Precondition::Exists,
        Condition::Revision(revision) => Precondition::Revisions(vec![revision]),
    };
    match write {
        Write::Put { key, value, expiry, only_if } => {
            let expiry = match expiry {
                Expiry::Never => hearthdb_state::command::op::Expiry::Never,
                Expiry::TtlMs(ms) => {
                    hearthdb_state::command::op::Expiry::new(None, NonZeroU64::new(ms))
                }
                Expiry::Keep => hearthdb_state::command::op::Expiry::Keep,
            };
            let only_if = Vec::from_iter(only_if.map(precondition));
            Op::Put {
                key: key.into(),
                value,
                content_type: CONTENT_TYPE.to_owned(),
                expiry,
                only_if,
            }
        }
        Write::Overwrite { key, value, expiry, must_exist, catalog } => {
            let mut conditions = vec![catalog::condition(&catalog)];
            conditions.extend(must_exist.then(|| hearthdb_state::command::op::Condition {
                key: key.as_str().into(),
                predicate: Predicate::Precondition(Precondition::Exists),
            }));
            let then = vec![to_txn_op(Operation::Put { key, value, expiry })];
            Op::Txn(Txn { conditions, then, or_else: Vec::new() })
        }
        Write::Delete { key, only_if } => {
            Op::Delete { key: key.into(), only_if: Vec::from_iter(only_if.map(precondition)) }
        }
        Write::Add { key, by, ttl_ms, max } => {
            let options = AddOptions { ttl_ms: ttl_ms.and_then(NonZeroU64::new), min: None, max };
            Op::Txn(Txn {
                then: vec![TxnOp::Add { key: key.into(), by, options }],
                ..Txn::default()
            })
        }
    }
}

pub(super) fn to_txn_op(operation: Operation) -> TxnOp {
    match operation {
        Operation::Put { key, value, expiry } => {
            let (key, content_type) = (key.into(), CONTENT_TYPE.to_owned());
            let ttl_ms = match expiry {
                Expiry::Never => None,
                Expiry::TtlMs(ms) => NonZeroU64::new(ms),
                Expiry::Keep => return TxnOp::PutKeepingExpiry { key, value, content_type },
            };
            TxnOp::Put { key, value, content_type, ttl_ms, session: None }
        }
        Operation::Delete { key } => TxnOp::Delete { key: key.into() },
        Operation::Add { key, by } => {
            TxnOp::Add { key: key.into(), by, options: AddOptions::default() }
        }
        Operation::DeleteRange(range) => {
            TxnOp::DeleteRange { range: to_range(&range), return_previous: false }
        }
    }
}

pub(super) fn to_written(reply: Reply, revision: u64) -> Result<Written, Problem> {
    let written = Written { revision, ..Written::default() };
    let (code, detail) = match reply {
        Reply::Written { .. } => return Ok(written),
        Reply::Deleted { existed } => return Ok(Written { is_deleted: existed, ..written }),
        Reply::PreconditionFailed { .. } => return Ok(Written { is_conflict: true, ..written }),
        Reply::Txn(reply) => {
            let sum = match reply.results.last() {
                Some(TxnResult::Added(sum)) => Some(*sum),
                _ => None,
            };
            return Ok(Written { is_conflict: !reply.succeeded, sum, ..written });
        }
        Reply::TxnFailed { reason: TxnError::NotAnInteger, .. } => {
            (Code::NotAnInteger, "add: the value is not a decimal 64-bit integer")
        }
        Reply::TxnFailed { reason: TxnError::Overflow, .. } => {
            (Code::IntegerOverflow, "add: the sum overflows a 64-bit integer")
        }
        Reply::TxnFailed {
            reason: TxnError::OutOfBounds { value, bound, expires_in_ms }, ..
        } => {
            return Err(Problem::out_of_bounds("", value, bound, expires_in_ms));
        }
        Reply::SessionFailed(SessionError::NotHeld) => (
            Code::LockLost,
            "this instance of the job has lost its lock. The write was not applied",
        ),
        _ => return Err(Problem::unexpected_response()),
    };
    Err(Problem::new(code, detail))
}
