//! Keeps the first pass of a backfill from filling the store, in which the previous release still writes.
//!
//! Like the build of an index, it leaves as much of each quota free as it takes, up to a tenth.

use hearthdb_raft::QuotaUsage;
use hearthdb_state::command::op::{Op, Txn};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::memory_growth::charged_bytes;

use crate::request::problem::{Code, Problem};

/// A large backfill leaves each quota divided by this to other writes.
const HEADROOM_DIVISOR: u64 = 10;
/// The growth of a page is computed only this near to a ceiling, because that parses its rows again.
const NEAR_BYTES: u64 = 64 << 20;

/// Fails if `txn` would grow `state` beyond the ceilings of a pass that began with the usage `start`.
pub(super) fn check(start: &QuotaUsage, state: &State, txn: &Txn) -> Result<(), Problem> {
    let data_left =
        ceiling(start.data_bytes, start.data_bytes_max).saturating_sub(state.data_bytes);
    let memory_left =
        ceiling(start.memory_bytes, start.memory_bytes_max).saturating_sub(state.memory_bytes);
    if data_left.min(memory_left) > NEAR_BYTES {
        return Ok(());
    }
    let op = Op::Txn(txn.clone());
    let (setting, bytes_max) = if state.growth_bytes(&op).max(0).cast_unsigned() > data_left {
        ("storage.data_bytes_max", start.data_bytes_max)
    } else if charged_bytes(&op, state) > memory_left {
        ("storage.memory_bytes_max", start.memory_bytes_max)
    } else {
        return Ok(());
    };
    let detail = format!(
        "it would leave too little of {setting} ({bytes_max} bytes) to other writes. Delete data, or \
         raise the limit on the other nodes and then on this one"
    );
    Err(Problem::new(Code::StorageFull, detail))
}

fn ceiling(start_bytes: u64, bytes_max: u64) -> u64 {
    bytes_max - (bytes_max.saturating_sub(start_bytes) / 2).min(bytes_max / HEADROOM_DIVISOR)
}

#[test]
fn a_pass_leaves_a_tenth_or_half_of_what_was_free() {
    let ceilings = [0, 800, 900, 1000, 2000].map(|start_bytes| ceiling(start_bytes, 1000));
    assert_eq!(ceilings, [900, 900, 950, 1000, 1000]);
}
