//! Every ready index equals a rebuild from its rows, and a unique one has no duplicates.

use hearthdb_state::state::contents::View;

use crate::simulation::invariants::{Invariant, Verdict, held_if};
use crate::testing::indexes::compare_with_rebuild;

#[derive(Default)]
pub(super) struct IndexesMatchRows;

impl Invariant for IndexesMatchRows {
    fn check_view(&mut self, view: &View) -> Verdict {
        let entries = compare_with_rebuild(view, |_, row| row.content_type().as_bytes().into());
        Ok(held_if(entries.map_err(|error| format!("indexes match rows: {error}"))? > 0))
    }
}
