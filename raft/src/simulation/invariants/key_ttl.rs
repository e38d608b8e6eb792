//! A key with a TTL exists for the full TTL, and is removed soon afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use hearthdb_state::state::contents::View;

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Outcome::{Held, Skipped};
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct KeyTtl {
    /// The earliest time at which each acknowledged key may expire.
    expiries: BTreeMap<String, Duration>,
}

impl Invariant for KeyTtl {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        match &entry.op {
            ClientOp::PutWithTtl { key, ttl, result: Ok(_) } => {
                _ = self.expiries.insert(key.clone(), entry.started + *ttl)
            }
            ClientOp::Read { key, found, .. }
                if self.expiries.get(key).is_some_and(|end| entry.ended < *end) =>
            {
                if found.is_some() {
                    return Ok(Held);
                }
                let early = self.expiries[key] - entry.ended;
                return Err(format!("key TTL: {key} expired at least {early:?} early"));
            }
            _ => {}
        }
        Ok(Skipped)
    }

    fn check_final_state(&mut self, view: &View) -> Verdict {
        match self.expiries.keys().find(|key| view.get(key).is_some()) {
            Some(key) => Err(format!("key TTL: {key} never expired")),
            None => Ok(held_if(!self.expiries.is_empty())),
        }
    }
}
