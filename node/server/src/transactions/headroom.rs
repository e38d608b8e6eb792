//! Keeps the first pass of a backfill from filling the store, in which the previous release still writes.
//!
//! The ceilings do not depend on the usage at the start of the pass, or else each restart would raise them.

use hearthdb_raft::QuotaUsage;
use hearthdb_state::command::op::{Op, Txn};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::memory_growth::charged_bytes;

use crate::request::problem::{Code, Problem};

/// A backfill leaves each quota divided by this to other writes.
const HEADROOM_DIVISOR: u64 = 10;
/// The growth of a page is computed only this near to a ceiling, because that parses its rows again.
const NEAR_BYTES: u64 = 64 << 20;

/// Fails if `txn` would grow `state` beyond the ceiling of one of the `quotas`.
pub(super) fn check(quotas: &QuotaUsage, state: &State, txn: &Txn) -> Result<(), Problem> {
    let ceiling = |bytes_max: u64| bytes_max - bytes_max / HEADROOM_DIVISOR;
    let data_left = ceiling(quotas.data_bytes_max).saturating_sub(state.data_bytes);
    let memory_left = ceiling(quotas.memory_bytes_max).saturating_sub(state.memory_bytes);
    if data_left.min(memory_left) > NEAR_BYTES {
        return Ok(());
    }
    let op = Op::Txn(txn.clone());
    let (setting, bytes_max) = if state.growth_bytes(&op).max(0).cast_unsigned() > data_left {
        ("storage.data_bytes_max", quotas.data_bytes_max)
    } else if charged_bytes(&op, state) > memory_left {
        ("storage.memory_bytes_max", quotas.memory_bytes_max)
    } else {
        return Ok(());
    };
    let detail = format!(
        "it would leave too little of {setting} ({bytes_max} bytes) to other writes. Delete data, or \
         raise the limit on the other nodes and then on this one"
    );
    Err(Problem::new(Code::StorageFull, detail))
}
