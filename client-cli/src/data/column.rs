//! A column of a table, and what its rows have shown about it.

use std::borrow::Cow;

use hearth_client::tables::{ColumnInfo, ColumnType};
use hearthdb_store::Blob;

use super::rows::Cell;
use super::time::format_utc;

/// The kind of a JSON value that is not null.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Boolean = 1,
    Number = 2,
    Text = 4,
    Nested = 8,
}

/// A part of the key, or a top-level field.
#[derive(Debug, Clone, Default)]
pub(crate) struct Column {
    /// The name in the catalog or the rows.
    pub(super) field: String,
    /// That name, with a suffix if an earlier column has it too.
    pub(crate) name: String,
    /// Its type in the catalog.
    pub(crate) info: ColumnInfo,
    /// Whether a row that lacks the column may mean something other than null.
    pub(super) has_unknown_default: bool,
    /// Whether the field only repeats a part of the key.
    pub(super) is_hidden: bool,
    /// The first row whose value has another type.
    pub(super) mistyped_row: Option<String>,
    /// The first row that relies on the unknown default.
    pub(super) lacking_row: Option<String>,
    /// One bit for each [`Kind`] among its cells.
    pub(super) kinds: u8,
}

impl Column {
    /// Records the kind of a cell. Returns whether it is a new one in a column that mixes text with
    /// other values, whose cells may therefore need another encoding.
    pub(super) fn observe(&mut self, cell: &Cell<'_>) -> bool {
        let kind = match cell {
            Cell::Null | Cell::Absent => return false,
            Cell::Boolean(_) => Kind::Boolean,
            Cell::Number(_) => Kind::Number,
            Cell::Text(_) | Cell::Blob(_) => Kind::Text,
            Cell::Nested(_) => Kind::Nested,
        };
        let is_new = !self.has(kind);
        self.kinds |= kind as u8;
        is_new && self.info.r#type == ColumnType::Unknown && self.has(Kind::Text) && self.is_mixed()
    }

    /// Returns whether a cell has this kind.
    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.kinds & kind as u8 != 0
    }

    /// Returns whether the cells have several kinds.
    pub(crate) fn is_mixed(&self) -> bool {
        self.kinds.count_ones() > 1
    }

    /// Names a row whose value has another type, as the end of a sentence about the column.
    pub(crate) fn type_problem(&self) -> Option<String> {
        let (row, r#type) = (self.mistyped_row.as_ref()?, self.info.r#type);
        Some(format!(
            "is not of its type {type} in the row {row}. Correct it with `hearth table set`"
        ))
    }

    /// Names a row whose value is unknown, as the end of a sentence about the column.
    pub(crate) fn default_problem(&self) -> Option<String> {
        let row = self.lacking_row.as_ref()?;
        let remedy = match self.info.is_required {
            true => "it is required. Add it with `hearth table set`",
            false => "its default is unknown. State that with App::columns",
        };
        Some(format!("is missing from the row {row}, and {remedy}, or pass --missing-as-null"))
    }

    /// Returns bytes as a blob, and a time in UTC. Any other cell is unchanged.
    pub(crate) fn decode<'a>(&self, cell: &'a Cell<'_>) -> Cow<'a, Cell<'a>> {
        let decoded = match (self.info.r#type, cell) {
            (ColumnType::Bytes, Cell::Text(_) | Cell::Nested(_)) => {
                let blob = serde_json::from_str::<Blob>(&cell.to_json());
                blob.ok().map(|blob| Cell::Blob(blob.0.into()))
            }
            (ColumnType::Time, Cell::Text(text)) => {
                format_utc(text).map(|it| Cell::Text(it.into()))
            }
            (ColumnType::Time, Cell::Nested(json)) => {
                format_utc(json).map(|it| Cell::Text(it.into()))
            }
            _ => None,
        };
        decoded.map_or(Cow::Borrowed(cell), Cow::Owned)
    }
}
