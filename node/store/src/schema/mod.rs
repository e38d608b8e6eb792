//! The declarations of tables and backfills, without their types. A node's `schema` module uses them.

mod backfill;
mod table;

pub use backfill::{Backfill, BackfillFn, FillOutcome, new_backfill};
pub use table::TableDeclaration;

pub use crate::name::plain::{PlainPart, decode_plain_name, encode_plain_name};
