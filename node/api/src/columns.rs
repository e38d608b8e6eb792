//! The types of a table's columns, as the catalog records them. They are for tools: the state machine
//! does not enforce them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// The column of a row that is not a JSON object.
pub const VALUE_COLUMN: &str = "value";

/// The type of a column.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ColumnType {
    /// A JSON integer.
    Integer,
    /// A JSON integer that is not negative.
    Unsigned,
    /// A binary floating-point number.
    Float,
    /// An exact number, as a JSON number or in a string.
    Decimal,
    /// A date or a timestamp, in any form that the cast `::time` reads.
    Time,
    /// A JSON string.
    Text,
    /// Binary data, as a string in Base64 or an array of numbers.
    Bytes,
    /// `true` or `false`.
    Boolean,
    /// Any JSON value, like PostgreSQL's `jsonb`.
    Json,
    /// Neither the application nor an import has told the type.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for ColumnType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

open_enum! {
    /// The JSON that an application reads, where the type of its column has several forms.
    pub enum Notation {
        /// A decimal in a string.
        DecimalString,
        /// Bytes as an array of numbers, like a `Vec<u8>`.
        ByteArray,
        /// A time as in `2030-01-31T14:00:00+01:00`.
        OffsetDateTimeText,
        /// A time as in `2030-01-31T14:00:00`.
        DateTimeText,
        /// A date as an array of 2 numbers, like those of the crate time.
        DateArray,
        /// A date and a time as an array of 6 numbers.
        DateTimeArray,
        /// A date, a time and an offset as an array of 9 numbers.
        OffsetDateTimeArray,
        /// A date as in `2030-01-31`.
        DateText,
        /// A time as in `2030-01-31 14:00:00.0`, like the readable form of the crate time.
        DateTimeSpaced,
        /// A time as in `2030-01-31 14:00:00.0 +01:00:00`.
        OffsetDateTimeSpaced,
        /// Text that is a UUID, in lowercase and with hyphens.
        Uuid,
        /// An amount with its unit, such as `$1,200.00` or `2 days`, whose text does not sort by size.
        Quantity,
    }
}

/// What the catalog knows about a column. By default, it knows nothing, and permits every value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ColumnInfo {
    /// The type.
    pub r#type: ColumnType,
    /// The form in which a tool must write a value. Absent for the usual one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notation: Option<Notation>,
    /// Whether null is invalid.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_not_null: bool,
    /// Whether a row without the column is invalid.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_required: bool,
    /// The value of a row without the column, as JSON text such as `"false"` or `"null"`. Absent if it
    /// is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
    /// The other names under which a row may store the column.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

impl From<ColumnType> for ColumnInfo {
    fn from(r#type: ColumnType) -> Self {
        Self { r#type, ..Self::default() }
    }
}
