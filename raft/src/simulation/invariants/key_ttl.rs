//! A key with a TTL exists for the full TTL, and is removed soon afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_state::state::contents::View;

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct KeyTtl {
    /// The earliest time at which each acknowledged key may expire.
    expiries: BTreeMap<String, Duration>,
}

impl Invariant for KeyTtl {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Result<(), String> {
        match &entry.op {
            ClientOp::PutWithTtl { key, ttl, result: Ok(_) } => {
                _ = self.expiries.insert(key.clone(), entry.started + *ttl)
            }
            ClientOp::Read { key, found: None, .. }
                if self.expiries.get(key).is_some_and(|end| entry.ended < *end) =>
            {
                let early = self.expiries[key] - entry.ended;
                return Err(format!("key TTL: {key} expired at least {early:?} early"));
            }
            _ => {}
        }
        Ok(())
    }

    fn check_final_state(&mut self, view: &View) -> Result<(), String> {
        match self.expiries.keys().find(|key| view.get(key).is_some()) {
            Some(key) => Err(format!("key TTL: {key} never expired")),
            None => Ok(()),
        }
    }
}
