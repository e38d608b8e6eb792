//! Imports keys from another store, with the revisions and versions that they have there.
//!
//! **Design.** The keys are ordinary changes in the value log, at a revision above all imported
//! ones. As events they would be out of order, because their records name other revisions, so the
//! same command compacts that revision. A read of any retained revision then finds an imported
//! record as if it had been written at the revision that it names.

use crate::command::key::Key;
use crate::command::query::KeyValue;
use crate::command::reply::Reply;
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::record::Metadata;
use crate::state::sessions::session_expiry;

impl State {
    /// Applies [`Op::Import`](crate::command::op::Op::Import). If it succeeds,
    /// [`State::finish_import`] must follow the commit of its changes.
    pub(super) fn import(
        &mut self,
        changes: &mut Changes,
        revision_min: u64,
        revision_max: u64,
        puts: Vec<KeyValue>,
        deletes: &[Key],
    ) -> Reply {
        if self.revision > revision_max {
            let current = Some(self.revision);
            return Reply::PreconditionFailed { current };
        }
        let newest = puts.iter().map(|put| put.revision).max().unwrap_or(0);
        changes.begin_revision(changes.revision().max(newest.max(revision_min) + 1));
        self.atomically(changes, |state, changes| {
            changes.is_modified = true;
            for key in deletes {
                state.remove(changes, key, Removal::Deleted);
            }
            let mut created = false;
            for put in puts {
                if let Some(session) = put.session
                    && state.get(&put.key).and_then(|old| old.session()) != Some(session)
                {
                    let capacity = state.check_session_capacity(session);
                    capacity.map_err(Reply::SessionFailed)?;
                }
                let metadata = Metadata::new(
                    "".into(),
                    put.revision,
                    put.created_revision,
                    put.version,
                    put.session.map(session_expiry),
                );
                created |= state.write_record(changes, put.key, &put.value, |_| metadata);
            }
            Ok(Reply::Written { created })
        })
    }

    /// Discards the history, and advances to a revision without changes, at which a watch can
    /// start.
    pub(super) fn finish_import(&mut self) {
        self.history.compacted_revision = self.revision;
        self.history.imported_revision = self.revision;
        self.revision += 1;
    }
}
