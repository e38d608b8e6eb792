//! The declarations of tables and backfills, without their types. A node's `schema` module uses them.

mod backfill;
mod table;

pub use backfill::{Backfill, BackfillFn, FillOutcome, new_backfill};
pub use table::TableDeclaration;
