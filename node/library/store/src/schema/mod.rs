//! The declarations of tables and backfills without their Rust types, and the rows of such tables. A
//! node's `schema` module and the tools use them.

mod backfill;
mod cell;
pub mod convert;
mod defaults;
mod inference;
mod names;
mod row;
pub(crate) mod table;
#[cfg(test)]
mod tests;

pub use backfill::{Backfill, BackfillFn, FillOutcome, new_backfill};
pub use cell::{compare_to_text, has_type};
pub use defaults::Defaults;
pub use names::{Names, TableNames};
pub use row::{Fields, check_row, set_columns, to_object};
pub use table::TableDeclaration;

pub use crate::bulk::pages::{PageCursor, Pages, STEP_ROWS};
pub use crate::index::declaration::{
    ColumnShape, check_column, check_equality_field, check_field_exists,
};
pub use crate::name::plain::{PlainPart, decode_plain_key, decode_plain_name, encode_plain_name};
pub use crate::term::is_enum;
