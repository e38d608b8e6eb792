//! A repeated request has one effect and one response. Its job is either queued or has one effect.

use std::collections::BTreeMap;

use hearthdb_state::state::contents::View;

use crate::simulation::history::{ClientOp, HistoryEntry, JOB_EFFECTS, QUEUE, REQUEST_EFFECTS};
use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};

#[derive(Default)]
pub(super) struct ExactlyOnce {
    /// The response to each request that has had one.
    responses: BTreeMap<u64, String>,
}

impl Invariant for ExactlyOnce {
    fn check_operation(&mut self, entry: &HistoryEntry) -> Verdict {
        if let ClientOp::Responded { request, response } = &entry.op
            && let Some(first) = self.responses.insert(*request, response.clone())
            && first != *response
        {
            return Err(format!("exactly once: request {request} got {first} and {response}"));
        }
        Ok(Skipped)
    }

    /// Counts as a check only if a job has completed.
    fn check_view(&mut self, view: &View) -> Verdict {
        let mut counts = BTreeMap::<_, [u64; 3]>::new();
        for (column, prefix) in [REQUEST_EFFECTS, QUEUE, JOB_EFFECTS].into_iter().enumerate() {
            for record in view.scan_prefix(prefix) {
                let request = str::from_utf8(record.key()).unwrap().rsplit('/').next().unwrap();
                counts.entry(request).or_default()[column] += record.version();
            }
        }
        match counts.iter().find(|(_, counts)| !matches!(counts, [1, 1, 0] | [1, 0, 1])) {
            Some((request, [effects, queued, completed])) => Err(format!(
                "exactly once: request {request} has {effects} effects, {queued} queued jobs and \
                 {completed} completed ones"
            )),
            None => Ok(held_if(view.count_prefix(JOB_EFFECTS) > 0)),
        }
    }

    fn check_final_state(&mut self, view: &View) -> Verdict {
        match self.responses.keys().find(|it| view.get(format!("{REQUEST_EFFECTS}{it}")).is_none())
        {
            Some(request) => Err(format!("exactly once: request {request} has no effect")),
            None => self.check_view(view),
        }
    }
}
