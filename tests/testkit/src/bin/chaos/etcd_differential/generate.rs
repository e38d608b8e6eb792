//! Random requests on a small key space, so that they often overlap.
//!
//! The generator avoids three cases in which etcd's behaviour is arbitrary: a request with several
//! errors that depend on the data, `ignore_value` or `ignore_lease` on a key that the transaction
//! itself deleted, and a compaction at a revision that changed one key twice.

use std::collections::BTreeSet;

use bytes::Bytes;
use hearthdb_etcd_api::proto::{
    CompactionRequest, Compare, CompareTarget, DeleteRangeRequest, KeyValue, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, Operand, PutRequest,
    RangeRequest, RequestOp, TxnRequest, TxnRequestOp, TxnResponse, TxnResponseOp,
    WatchCreateRequest,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::request::{Request, Response};

/// A key below every generated key and range.
pub const FILLER_KEY: Bytes = Bytes::from_static(&[0]);
/// The `range_end` of a range without an upper bound.
const OPEN_END: Bytes = Bytes::from_static(&[0]);
const LEASE_IDS: [i64; 7] = [1, 2, 3, 1 << 32, i64::MAX, -1, -0x1234_5678_9abc];
/// TTLs in seconds. The last two are etcd's maximum and the first value above it.
const LEASE_TTLS: [i64; 5] = [3600, 3660, 1 << 25, 9_000_000_000, 9_000_000_001];
/// Hearth keeps values of more than 512 bytes in separate files.
const LARGE_VALUE_BYTES: [usize; 5] = [511, 512, 513, 514, 1500];
/// Maximum number of operations in a branch of a transaction.
const TXN_OPS_MAX: usize = 128;

/// The hazard that a request may contain. See the module documentation.
#[derive(Clone, Copy, PartialEq)]
enum Hazard {
    /// Puts with an unknown lease, `ignore_value` or `ignore_lease`.
    FailingPuts,
    /// Ranges at a compacted or future revision.
    FailingRanges,
    /// Deletes without an upper bound, which etcd's check for duplicate keys overlooks.
    OpenDeletes,
}

/// A seeded source of requests that follows the state of the store.
pub struct Generator {
    pub rng: StdRng,
    /// Current revision of both stores.
    pub revision: i64,
    /// Revision of the last compaction, or 0.
    pub compacted_revision: i64,
    leases: BTreeSet<i64>,
    /// Result of the last range that found keys. It supplies operands for compares that hold.
    recent_entries: Vec<KeyValue>,
    /// Revisions of transactions that both put and deleted keys.
    mixed_revisions: BTreeSet<i64>,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            revision: 1,
            compacted_revision: 0,
            leases: BTreeSet::new(),
            recent_entries: Vec::new(),
            mixed_revisions: BTreeSet::new(),
        }
    }

    /// Updates the state from a response on which both servers agree.
    pub fn observe(&mut self, request: Request, mut response: Response) {
        if let Some(header) = response.header() {
            self.revision = header.revision;
        }
        match (request, response) {
            (Request::Compact(compact), Response::Compact(_)) => {
                self.compacted_revision = compact.revision;
            }
            (Request::Grant(lease), Response::Grant(_)) => _ = self.leases.insert(lease.id),
            (Request::Revoke(lease), Response::Revoke(_)) => _ = self.leases.remove(&lease.id),
            (_, Response::Range(range)) if !range.kvs.is_empty() => self.recent_entries = range.kvs,
            (_, Response::Txn(txn)) if puts_and_deletes(&txn) == (true, true) => {
                self.mixed_revisions.insert(self.revision);
            }
            _ => {}
        }
    }

    /// Returns any request except a compaction.
    pub fn request(&mut self) -> Request {
        let id = self.pick(&LEASE_IDS);
        match self.rng.random_range(0..100) {
            0..32 => Request::Range(self.range(Hazard::FailingRanges)),
            32..60 => Request::Put(self.put(Hazard::FailingPuts)),
            60..64 => Request::DeleteRange(self.delete(Hazard::OpenDeletes)),
            64..92 => {
                use Hazard::{FailingPuts, FailingRanges, OpenDeletes};
                let hazard = self.pick(&[FailingPuts, FailingRanges, OpenDeletes]);
                Request::Txn(self.txn(hazard, 0))
            }
            92..95 => Request::Grant(LeaseGrantRequest { id, ttl: self.pick(&LEASE_TTLS) }),
            95 => Request::Revoke(LeaseRevokeRequest { id }),
            96 => Request::KeepAlive(LeaseKeepAliveRequest { id }),
            97..99 => Request::TimeToLive(LeaseTimeToLiveRequest { id, keys: self.percent(75) }),
            _ => Request::Leases,
        }
    }

    /// Returns a put that cannot fail.
    pub fn plain_put(&mut self) -> PutRequest {
        PutRequest { key: self.key(), value: self.value(), ..PutRequest::default() }
    }

    pub fn compaction(&mut self) -> Request {
        // Hearth allows revision 1 to be compacted repeatedly.
        let mut revision = self.any_revision().max(2);
        while self.mixed_revisions.contains(&revision) {
            revision += 1;
        }
        let physical = self.percent(20);
        Request::Compact(CompactionRequest { revision, physical })
    }

    pub fn watch(&mut self) -> WatchCreateRequest {
        let key = self.key();
        WatchCreateRequest {
            range_end: self.range_end(&key),
            key,
            start_revision: self.optional(50, Self::any_revision),
            prev_kv: self.percent(50),
            filters: (0..2).filter(|_| self.percent(15)).collect(),
            watch_id: self.optional(30, |this| this.rng.random_range(1..12)),
            ..WatchCreateRequest::default()
        }
    }

    pub fn percent(&mut self, probability: u32) -> bool {
        self.rng.random_ratio(probability, 100)
    }

    fn range(&mut self, hazard: Hazard) -> RangeRequest {
        let key = self.key_or_empty();
        let revision = match hazard {
            Hazard::FailingRanges => Self::any_revision,
            _ => Self::readable_revision,
        };
        RangeRequest {
            range_end: self.range_end(&key),
            key,
            limit: self.optional(40, |this| this.pick(&[1, 1, 2, 3, 5, 12, 13, 100])),
            revision: self.optional(30, revision),
            sort_order: self.optional(50, |this| this.rng.random_range(0..3)),
            sort_target: self.optional(50, |this| this.rng.random_range(0..5)),
            serializable: self.percent(20),
            keys_only: self.percent(20),
            count_only: self.percent(10),
            min_mod_revision: self.optional(8, Self::any_revision),
            max_mod_revision: self.optional(8, Self::any_revision),
            min_create_revision: self.optional(8, Self::any_revision),
            max_create_revision: self.optional(8, Self::any_revision),
        }
    }

    fn put(&mut self, hazard: Hazard) -> PutRequest {
        let may_fail = hazard == Hazard::FailingPuts;
        let ignore_value = may_fail && self.percent(10);
        let ignore_lease = may_fail && self.percent(10);
        // A value or lease together with its `ignore_` option is an error.
        let value = self.optional(if ignore_value { 3 } else { 100 }, Self::value);
        let lease = self.optional(if ignore_lease { 3 } else { 30 }, |this| this.pick(&LEASE_IDS));
        let is_allowed = self.leases.contains(&lease) || (may_fail && !ignore_value);
        PutRequest {
            key: self.key_or_empty(),
            value,
            lease: if is_allowed { lease } else { 0 },
            prev_kv: self.percent(40),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self, hazard: Hazard) -> DeleteRangeRequest {
        let key = self.key_or_empty();
        // Frequent range deletes would keep the store nearly empty.
        let mut range_end = self.optional(25, |this| this.range_end(&key));
        if range_end == OPEN_END && hazard != Hazard::OpenDeletes {
            range_end.clear();
        }
        DeleteRangeRequest { key, range_end, prev_kv: self.percent(50) }
    }

    fn txn(&mut self, hazard: Hazard, depth: u32) -> TxnRequest {
        let compares = self.pick(&[0, 1, 1, 1, 2, 3]);
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: self.branch(hazard, depth),
            failure: self.branch(hazard, depth),
        }
    }

    fn branch(&mut self, hazard: Hazard, depth: u32) -> Vec<RequestOp> {
        if depth == 0 && self.rng.random_ratio(1, 1000) {
            let request = Some(TxnRequestOp::Range(RangeRequest {
                key: self.key(),
                ..RangeRequest::default()
            }));
            return vec![RequestOp { request }; TXN_OPS_MAX + self.pick(&[0, 1])];
        }
        let ops = self.pick(&[0, 1, 1, 1, 2, 2, 3, 5]);
        let mut op = || match self.rng.random_range(0..100) {
            0..10 if depth < 3 => TxnRequestOp::Txn(self.txn(hazard, depth + 1)),
            0..42 => TxnRequestOp::Range(self.range(hazard)),
            42..88 => TxnRequestOp::Put(self.put(hazard)),
            _ => TxnRequestOp::DeleteRange(self.delete(hazard)),
        };
        (0..ops).map(|_| RequestOp { request: Some(op()) }).collect()
    }

    fn compare(&mut self) -> Compare {
        let entry = if !self.recent_entries.is_empty() && self.percent(60) {
            let index = self.rng.random_range(0..self.recent_entries.len());
            self.recent_entries[index].clone()
        } else {
            KeyValue {
                key: self.key_or_empty(),
                version: self.rng.random_range(-1..4),
                create_revision: self.optional(60, Self::any_revision),
                mod_revision: self.optional(60, Self::any_revision),
                value: self.value(),
                lease: self.optional(60, |this| this.pick(&LEASE_IDS)),
            }
        };
        let (target, operand) = match self.rng.random_range(0..5) {
            0 => (CompareTarget::Version, Operand::Version(entry.version)),
            1 => (CompareTarget::Create, Operand::CreateRevision(entry.create_revision)),
            2 => (CompareTarget::Mod, Operand::ModRevision(entry.mod_revision)),
            3 => (CompareTarget::Value, Operand::Value(entry.value)),
            _ => (CompareTarget::Lease, Operand::Lease(entry.lease)),
        };
        // Normalising a truncated range blanks some keys.
        let key = if entry.key.is_empty() && self.percent(99) { self.key() } else { entry.key };
        Compare {
            result: self.rng.random_range(0..4),
            target: target.into(),
            range_end: self.optional(30, |this| this.range_end(&key)),
            key,
            operand: Some(operand),
        }
    }

    /// Returns one of 52 keys, many of which are prefixes of others or are not UTF-8.
    fn key(&mut self) -> Bytes {
        let mut key = vec![self.pick(b"\x01ab\xff")];
        for _ in 0..self.pick(&[0, 1, 1, 2, 2, 2, 2]) {
            key.push(self.pick(b"\0/\xff"));
        }
        key.into()
    }

    fn key_or_empty(&mut self) -> Bytes {
        if self.rng.random_ratio(1, 1000) { Bytes::new() } else { self.key() }
    }

    /// Returns the end of a single key, a prefix, an open range, or any range, even inverted.
    fn range_end(&mut self, key: &Bytes) -> Bytes {
        match self.rng.random_range(0..100) {
            0..25 => Bytes::new(),
            25..45 => match key.iter().rposition(|byte| *byte != 0xff) {
                Some(last) => [&key[..last], &[key[last] + 1]].concat().into(),
                None => OPEN_END,
            },
            45..65 => OPEN_END,
            65..85 => self.key().max(self.key()),
            85..98 => self.key(),
            _ => key.clone(),
        }
    }

    /// Returns a value that may equal another one, or differ from it only in length or at its end.
    fn value(&mut self) -> Bytes {
        let lengths = if self.percent(20) { LARGE_VALUE_BYTES } else { [0, 1, 2, 3, 20] };
        let mut value = vec![self.pick(b"vw"); self.pick(&lengths)];
        if let Some(last) = value.last_mut() {
            *last = self.pick(b"\0vw\xff");
        }
        value.into()
    }

    /// Returns a recent revision that is neither compacted nor in the future.
    fn readable_revision(&mut self) -> i64 {
        let oldest = self.revision - self.pick(&[3, 30, 300]);
        let oldest = oldest.max(self.compacted_revision).max(1);
        self.rng.random_range(oldest..=self.revision)
    }

    /// Returns a positive revision, often near either end of the history.
    fn any_revision(&mut self) -> i64 {
        match self.rng.random_range(0..100) {
            0..12 => (self.compacted_revision + self.rng.random_range(-1..=1)).max(1),
            12..14 => self.rng.random_range(1..=self.compacted_revision.max(1)),
            14..24 => self.revision + self.pick(&[1, 1, 2, 10]),
            _ => self.readable_revision(),
        }
    }

    /// Returns a generated value with `probability` percent, and otherwise the default value.
    fn optional<T: Default>(&mut self, probability: u32, value: impl FnOnce(&mut Self) -> T) -> T {
        if self.percent(probability) { value(self) } else { T::default() }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }
}

/// Returns whether a transaction put a key, and whether it deleted one.
fn puts_and_deletes(txn: &TxnResponse) -> (bool, bool) {
    let effects = txn.responses.iter().map(|op| match &op.response {
        Some(TxnResponseOp::Put(_)) => (true, false),
        Some(TxnResponseOp::DeleteRange(delete)) => (false, delete.deleted > 0),
        Some(TxnResponseOp::Txn(nested)) => puts_and_deletes(nested),
        _ => (false, false),
    });
    effects.fold((false, false), |a, b| (a.0 || b.0, a.1 || b.1))
}
