//! Estimates the size of a transaction's reply before it runs, so that its memory can be reserved.

use hearthdb_model::limits::VALUE_BYTES_MAX;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::query::{ENTRY_OVERHEAD_BYTES, RangeQuery};
use hearthdb_state::state::contents::State;

/// Maximum number of stored keys that an estimate examines.
const PROBES_MAX: usize = 4096;

/// An operation that affects the reply.
#[derive(Debug)]
pub(super) enum Access {
    /// Returns the pairs of this query.
    Read(RangeQuery),
    /// Sets a key to a value of this size.
    Put(Key, usize),
    Delete(KeyRange),
}

/// Returns the most that the reads among `accesses` return in bytes, if they run in this order on `state`.
pub(super) fn reply_bytes(state: &State, accesses: &[Access]) -> usize {
    let size = |key: &[u8], value_bytes| ENTRY_OVERHEAD_BYTES + key.len() + value_bytes;
    let mut bytes = 0_usize;
    let mut probes = PROBES_MAX;
    for (position, access) in accesses.iter().enumerate() {
        let Access::Read(query) = access else { continue };
        // Whether the query returns none but the first stored keys of its range.
        let mut is_in_order = query.is_plain() && !query.reverse;
        let mut sizes = Vec::new();
        for earlier in &accesses[..position] {
            match earlier {
                Access::Put(key, value_bytes) if query.range.contains(key) => {
                    sizes.push(size(key, *value_bytes));
                }
                Access::Delete(range) => is_in_order &= range.intersect(&query.range).is_empty(),
                Access::Put(..) | Access::Read(_) => {}
            }
        }
        let examined_max = if is_in_order || query.limit == 0 { query.limit } else { usize::MAX };
        let mut records = state.client_keys(&query.range).take(examined_max);
        for record in records.by_ref().take(probes) {
            sizes.push(size(record.key(), record.value_bytes()));
            probes -= 1;
        }
        // Another order or a filter may select the largest pairs, or any that was not examined.
        sizes.sort_unstable();
        bytes = bytes.saturating_add(match records.next() {
            None => sizes.iter().rev().take(query.limit).sum(),
            Some(_) => query.limit.saturating_mul(VALUE_BYTES_MAX),
        });
    }
    bytes
}

#[cfg(test)]
mod tests {
    use hearthdb_etcd_api::proto::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnRequestOp,
    };
    use hearthdb_state::command::Command;
    use hearthdb_state::command::op::Op;
    use hearthdb_state::state::history::Changes;
    use hearthdb_state::types::raft::LogId;

    use super::*;
    use crate::kv::request;

    fn txn(ops: Vec<TxnRequestOp>) -> TxnRequest {
        let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
        TxnRequest { success, ..TxnRequest::default() }
    }

    #[test]
    fn reads_count_the_earlier_writes_of_their_transaction() {
        let mut state = State::default();
        for (index, (key, value_bytes)) in (1..).zip([("b", 1), ("c", 400)]) {
            let command = Command::encode(&Op::put(key, vec![0; value_bytes])).unwrap();
            let log_id = LogId::new_term_index(1, index);
            state
                .apply_command(log_id, command.decode().unwrap(), &mut Changes::default())
                .unwrap();
        }
        let put = |key: &'static str, prev_kv| {
            let value = vec![0; 9000].into();
            TxnRequestOp::Put(PutRequest { key: key.into(), value, prev_kv, ..Default::default() })
        };
        let range = |limit| {
            let (key, range_end) = ("a".into(), "x".into());
            TxnRequestOp::Range(RangeRequest { key, range_end, limit, ..Default::default() })
        };
        let delete = |key: &'static str, range_end: &'static str, prev_kv| {
            let (key, range_end) = (key.into(), range_end.into());
            TxnRequestOp::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
        };
        let cases = [
            (vec![range(0)], vec![1, 400]),
            (vec![range(1), put("a", false)], vec![1]),
            (vec![put("z", false), range(1)], vec![1]),
            (vec![put("a", true)], vec![]),
            (vec![put("a", false), range(1), range(1)], vec![9000, 9000]),
            (vec![TxnRequestOp::Txn(txn(vec![put("d", false)])), range(0)], vec![1, 400, 9000]),
            (vec![put("z", false), delete("y", "\0", true)], vec![9000]),
            (vec![delete("b", "", false), range(1)], vec![400]),
        ];
        for (case, (ops, values)) in cases.into_iter().enumerate() {
            let (_, summary) = request::txn(&txn(ops), 128).unwrap();
            let expected: usize = values.iter().map(|bytes| ENTRY_OVERHEAD_BYTES + 1 + bytes).sum();
            assert_eq!(reply_bytes(&state, &summary.reply_inputs), expected, "case {case}");
        }
    }
}
