//! No write succeeds with a token after its revocation.

use std::collections::BTreeMap;

use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct RevocationIsFinal {
    /// The revisions of each token's last write and first revocation, which may be reported in any
    /// order.
    tokens: BTreeMap<String, (u64, u64)>,
}

impl Invariant for RevocationIsFinal {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        let (id, used, revoked) = match &entry.op {
            ClientOp::UsedToken { id, revision } => (id, *revision, u64::MAX),
            ClientOp::Revoked { id, revision } => (id, 0, *revision),
            ClientOp::RefusedToken { id } => {
                return Ok(held_if(self.tokens.get(id).is_some_and(|(_, at)| *at < u64::MAX)));
            }
            _ => return Ok(Skipped),
        };
        let (last_use, revocation) = self.tokens.entry(id.clone()).or_insert((used, revoked));
        (*last_use, *revocation) = (used.max(*last_use), revoked.min(*revocation));
        if last_use > revocation {
            return Err(format!(
                "revocation is final: {id} was revoked at {revocation} and wrote at {last_use}"
            ));
        }
        Ok(Skipped)
    }
}
