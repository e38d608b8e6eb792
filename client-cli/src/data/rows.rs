//! Rows of cells. They wait in a temporary file, because the names and types of their columns are
//! known only after the last one.

use std::borrow::Cow;
use std::collections::HashSet;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use hearth_client::tables::{ColumnInfo, ColumnType};
use hearthdb_model::index::{Cast, Timestamp};
use hearthdb_store::Blob;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tempfile::SpooledTempFile;

use super::time::{TimeStyle, format_utc, is_date};
use crate::support::failure::Failure;
use crate::support::import::staging_error;
use crate::support::text::format_count;

/// Smaller results need no file.
const MEMORY_BYTES_MAX: usize = 8 << 20;
const BUFFER_BYTES: usize = 64 << 10;
/// A float holds any decimal with this many digits, and any integer up to this magnitude.
const FLOAT_DIGITS: usize = f64::DIGITS as usize;
const FLOAT_INTEGER_MAX: u64 = 1 << f64::MANTISSA_DIGITS;

/// The value of one column in one row.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Cell<'a> {
    Null,
    /// The row lacks the column.
    Absent,
    Boolean(bool),
    /// A JSON number, as it is stored.
    Number(#[serde(borrow)] Cow<'a, str>),
    Text(#[serde(borrow)] Cow<'a, str>),
    /// An array or an object, as it is stored.
    Nested(&'a str),
    Blob(#[serde(borrow)] Cow<'a, [u8]>),
}

impl<'a> Cell<'a> {
    /// Fails for a string that is not Unicode.
    pub(crate) fn from_json(json: &'a RawValue) -> serde_json::Result<Self> {
        let json = json.get();
        Ok(match json.as_bytes().first() {
            Some(b'n') => Self::Null,
            Some(first @ (b't' | b'f')) => Self::Boolean(*first == b't'),
            Some(b'[' | b'{') => Self::Nested(json),
            Some(b'"') if json.contains('\\') => Self::Text(serde_json::from_str(json)?),
            Some(b'"') => Self::Text(json[1..json.len() - 1].into()),
            _ => Self::Number(json.into()),
        })
    }

    pub(crate) fn from_bytes(bytes: &'a [u8]) -> Self {
        str::from_utf8(bytes).map_or(Self::Blob(bytes.into()), |text| Self::Text(text.into()))
    }

    /// Returns the cell without quotes, or `None` for null. A blob is written as PostgreSQL's `bytea`.
    pub(crate) fn to_text(&self) -> Option<Cow<'_, str>> {
        Some(match self {
            Self::Null | Self::Absent => return None,
            Self::Boolean(value) => value.to_string().into(),
            Self::Number(text) | Self::Text(text) => text.as_ref().into(),
            Self::Nested(json) => (*json).into(),
            Self::Blob(bytes) => {
                let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
                format!("\\x{}", String::from_iter(digits)).into()
            }
        })
    }

    /// Returns the cell as JSON on one line.
    pub(crate) fn to_json(&self) -> String {
        let text = self.to_text().unwrap_or("null".into());
        match self {
            Self::Text(_) | Self::Blob(_) => serde_json::Value::from(text).to_string(),
            // In valid JSON, a line break can only be whitespace.
            _ => text.replace(['\r', '\n'], " "),
        }
    }

    fn value_type(&self) -> Option<ValueType> {
        Some(match self {
            Self::Null | Self::Absent => return None,
            Self::Boolean(_) => ValueType::Boolean,
            Self::Number(text) => match Number::parse(text) {
                Number::Integer(integer) if integer.unsigned_abs() <= FLOAT_INTEGER_MAX => {
                    ValueType::Integer
                }
                Number::Integer(_) => ValueType::WideInteger,
                Number::Float(_) => ValueType::Float,
                Number::Inexact => ValueType::InexactNumber,
            },
            Self::Text(text) if is_number(text) && text.contains('.') => ValueType::DecimalText,
            Self::Text(text) if is_number(text) => ValueType::IntegerText,
            Self::Text(text) if Timestamp::parse(text).is_some() => ValueType::TimeText,
            Self::Text(text) if is_quantity(text) => ValueType::QuantityText,
            Self::Text(_) => ValueType::Text,
            // Any two numbers would pass for a date.
            Self::Nested(json)
                if json.matches(',').nth(1).is_some() && Timestamp::parse(json).is_some() =>
            {
                ValueType::TimeArray
            }
            Self::Nested(_) => ValueType::Nested,
            Self::Blob(_) => ValueType::Blob,
        })
    }
}

fn is_number(text: &str) -> bool {
    text.starts_with(|first: char| first == '-' || first.is_ascii_digit())
        && text.bytes().skip(1).all(|byte| byte == b'.' || byte.is_ascii_digit())
        && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Recognizes PostgreSQL's text for `money` and `interval`.
fn is_quantity(text: &str) -> bool {
    const CURRENCIES: [char; 4] = ['$', '€', '£', '¥'];
    const UNITS: [&str; 6] = ["day", "days", "mon", "mons", "year", "years"];
    let is_numeral = |text: &str, punctuation: &str| {
        text.starts_with(|first: char| first.is_ascii_digit())
            && text.chars().all(|it| it.is_ascii_digit() || punctuation.contains(it))
    };
    let unsigned = text.trim_start_matches('-');
    let amount = unsigned.trim_matches(CURRENCIES);
    let mut words = unsigned.split(' ');
    let first_word = words.next().unwrap_or_default();
    (amount != unsigned && is_numeral(amount.trim(), "., "))
        || (is_numeral(unsigned, ":.") && unsigned.matches(':').count() == 2)
        || (is_numeral(first_word, "") && words.next().is_some_and(|unit| UNITS.contains(&unit)))
}

/// A JSON number as one of SQLite's two types, if that prints as the same number.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Number {
    Integer(i64),
    Float(f64),
    Inexact,
}

impl Number {
    pub(crate) fn parse(json: &str) -> Self {
        if !json.contains(['.', 'e', 'E']) {
            return json.parse().map_or(Self::Inexact, Self::Integer);
        }
        let Ok(float) = json.parse::<f64>() else { return Self::Inexact };
        // The term of an index is the same for exactly the equal numbers.
        let term = |json: &str| {
            let mut term = String::new();
            Cast::Number.append_part(&mut term, json.as_bytes()).ok().map(|()| term)
        };
        let is_short = json.len() <= FLOAT_DIGITS && !json.contains(['e', 'E']);
        if is_short || (float.is_finite() && term(json) == term(&format!("{float:e}"))) {
            Self::Float(float)
        } else {
            Self::Inexact
        }
    }
}

/// Returns the float that prints as the decimal `text`, if there is one.
pub(crate) fn to_exact_float(text: &str) -> Option<f64> {
    match Number::parse(text) {
        Number::Float(float) => Some(float),
        Number::Integer(integer) if integer.unsigned_abs() <= FLOAT_INTEGER_MAX => {
            text.parse().ok()
        }
        Number::Integer(_) | Number::Inexact => None,
    }
}

/// The type of a cell that is not null.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ValueType {
    Boolean,
    Integer,
    /// An integer of 64 bits that a float may not hold.
    WideInteger,
    Float,
    InexactNumber,
    /// Text such as `148`.
    IntegerText,
    /// Text such as `19.90`.
    DecimalText,
    /// Text such as `2030-01-31T14:00:00Z`.
    TimeText,
    /// Text such as `$1,234.50` or `3 days`.
    QuantityText,
    Text,
    /// In a column of times, one that is infinite, or not in the years 1 to 9999.
    DistantTime,
    /// In a column of times, one with a fraction of a second.
    FractionalTime,
    /// In a column of times, one without a time of day.
    Date,
    /// A timestamp of the crate time.
    TimeArray,
    Nested,
    Blob,
}

/// A column, and the types of its cells.
#[derive(Debug, Clone, Default)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// Its type in the catalog.
    pub(crate) info: ColumnInfo,
    /// One bit for each [`ValueType`].
    types: u16,
    /// Number of cells that are not null.
    pub(crate) values: u64,
    /// The rows whose value has another type.
    pub(super) mistyped: RowTally,
    /// The rows that lack the column, unless its default is known.
    pub(super) lacking: RowTally,
    pub(super) is_hidden: bool,
}

/// A number of rows, and the first of them.
#[derive(Debug, Clone, Default)]
pub(super) struct RowTally {
    count: u64,
    first: String,
}

impl RowTally {
    pub(super) fn add(&mut self, row: impl FnOnce() -> String) {
        if self.count == 0 {
            self.first = row();
        }
        self.count += 1;
    }

    /// Returns text such as `4 rows, such as users 148`, unless there are none.
    pub(super) fn describe(&self) -> Option<String> {
        let rows = format_count(self.count, "row");
        (self.count > 0).then(|| format!("{rows}, such as {}", self.first))
    }
}

impl Column {
    /// Describes the values that do not have the column's type, as the end of a sentence about it.
    pub(crate) fn type_warning(&self) -> Option<String> {
        let rows = self.mistyped.describe()?;
        let r#type = self.info.r#type;
        Some(format!("is not of its type {type} in {rows}. Correct it with `hearth table set`"))
    }

    /// Describes the rows whose value is unknown, as the end of a sentence about the column.
    pub(crate) fn absence_warning(&self) -> Option<String> {
        let rows = self.lacking.describe()?;
        let remedy = match self.info.is_required {
            true => "It is required, so add it with `hearth table set`",
            false => {
                "Its default is unknown. In SQL, use coalesce(…, DEFAULT), or state it with App::columns"
            }
        };
        Some(format!("is missing from {rows}, and counts as NULL there. {remedy}"))
    }

    /// Returns bytes as a blob, and a time in UTC. Any other cell is unchanged.
    pub(crate) fn decode<'a>(&self, cell: &'a Cell<'_>, style: TimeStyle) -> Cow<'a, Cell<'a>> {
        let decoded = match (self.info.r#type, cell) {
            (ColumnType::Bytes, Cell::Text(_) | Cell::Nested(_)) => {
                let blob = serde_json::from_str::<Blob>(&cell.to_json());
                blob.ok().map(|blob| Cell::Blob(blob.0.into()))
            }
            (ColumnType::Time, Cell::Text(text)) => {
                format_utc(text, style).map(|it| Cell::Text(it.into()))
            }
            (ColumnType::Time, Cell::Nested(json)) => {
                format_utc(json, style).map(|it| Cell::Text(it.into()))
            }
            _ => None,
        };
        decoded.map_or(Cow::Borrowed(cell), Cow::Owned)
    }

    /// Adds the type of a cell.
    pub(crate) fn observe(&mut self, cell: &Cell<'_>) {
        let value_type = match (self.info.r#type, cell) {
            (ColumnType::Decimal | ColumnType::Float, Cell::Number(text) | Cell::Text(text)) => {
                let is_float = text.ends_with("Infinity") || to_exact_float(text).is_some();
                Some(if is_float { ValueType::Float } else { ValueType::InexactNumber })
            }
            (ColumnType::Time, Cell::Text(text)) => Some(classify_time(text)),
            (ColumnType::Time, Cell::Nested(json)) => Some(classify_time(json)),
            _ => cell.value_type(),
        };
        self.types |= type_bits(value_type.as_slice());
        self.values += u64::from(value_type.is_some());
    }

    /// Returns whether a cell has one of these types.
    pub(crate) fn has_any(&self, types: &[ValueType]) -> bool {
        self.types & type_bits(types) != 0
    }

    /// Returns whether a cell has another type than these. Null has none.
    pub(crate) fn has_other_than(&self, types: &[ValueType]) -> bool {
        self.types & !type_bits(types) != 0
    }

    /// Returns whether a cell has one of these types, and none has another.
    pub(crate) fn has_only(&self, types: &[ValueType]) -> bool {
        self.has_any(types) && !self.has_other_than(types)
    }
}

/// SQLite's date functions take the years from 0 to 9999.
fn classify_time(text: &str) -> ValueType {
    const YEARS_1_TO_9999: std::ops::Range<i64> = -62_135_596_800..253_402_300_800;
    match Timestamp::parse(text).and_then(Timestamp::to_unix) {
        Some((seconds, _)) if YEARS_1_TO_9999.contains(&seconds) && is_date(text) => {
            ValueType::Date
        }
        Some((seconds, 0)) if YEARS_1_TO_9999.contains(&seconds) => ValueType::TimeText,
        Some((seconds, _)) if YEARS_1_TO_9999.contains(&seconds) => ValueType::FractionalTime,
        _ => ValueType::DistantTime,
    }
}

fn type_bits(types: &[ValueType]) -> u16 {
    types.iter().fold(0, |bits, value_type| bits | 1 << *value_type as u16)
}

/// The rows of a table, in the order in which they were added.
pub(crate) struct Rows {
    pub(super) columns: Vec<Column>,
    pub(crate) count: u64,
    file: BufWriter<SpooledTempFile>,
}

impl Rows {
    pub(crate) fn new<'a>(columns: impl IntoIterator<Item = (&'a str, ColumnType)>) -> Self {
        let file = BufWriter::with_capacity(BUFFER_BYTES, SpooledTempFile::new(MEMORY_BYTES_MAX));
        let mut rows = Self { columns: Vec::new(), count: 0, file };
        for (name, r#type) in columns {
            rows.add_column(name, r#type.into());
        }
        rows
    }

    /// Returns the position of the new column.
    pub(super) fn add_column(&mut self, name: &str, info: ColumnInfo) -> usize {
        self.columns.push(Column { name: name.to_owned(), info, ..Column::default() });
        self.columns.len() - 1
    }

    /// Returns the columns of the cells that [`Rows::for_each`] passes.
    pub(crate) fn visible_columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| !column.is_hidden)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.visible_columns().map(|column| column.name.clone()).collect()
    }

    /// Adds a row. If it has fewer cells than there are columns, the others are absent.
    pub(crate) fn push(&mut self, cells: &[Cell<'_>]) -> Result<(), Failure> {
        for (column, cell) in self.columns.iter_mut().zip(cells) {
            column.observe(cell);
        }
        self.count += 1;
        let record = bincode::serialize(cells).map_err(io::Error::other).map_err(file_failure)?;
        self.file.write_all(&record.len().to_le_bytes()).map_err(file_failure)?;
        self.file.write_all(&record).map_err(file_failure)
    }

    pub(crate) fn for_each(
        &mut self,
        mut visit: impl FnMut(&[Cell<'_>]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.file.rewind().map_err(file_failure)?;
        let mut file = BufReader::with_capacity(BUFFER_BYTES, self.file.get_mut());
        let mut record = Vec::new();
        for _ in 0..self.count {
            let mut cells = read_record(&mut file, &mut record).map_err(file_failure)?;
            cells.resize(self.columns.len(), Cell::Absent);
            let mut columns = self.columns.iter();
            cells.retain(|_| columns.next().is_some_and(|column| !column.is_hidden));
            visit(&cells)?;
        }
        Ok(())
    }
}

fn read_record<'a>(file: &mut impl Read, record: &'a mut Vec<u8>) -> io::Result<Vec<Cell<'a>>> {
    let mut length = [0; size_of::<usize>()];
    file.read_exact(&mut length)?;
    record.resize(usize::from_le_bytes(length), 0);
    file.read_exact(record)?;
    bincode::deserialize(record).map_err(io::Error::other)
}

fn file_failure(error: io::Error) -> Failure {
    Failure::Failed(staging_error(error))
}

/// Appends `_2`, `_3` and so on to each name that repeats an earlier one. SQL ignores case.
pub(crate) fn make_unique<'a>(names: impl IntoIterator<Item = &'a mut String>) {
    let names = Vec::from_iter(names);
    let mut taken = HashSet::<_>::from_iter(names.iter().map(|name| name.to_ascii_lowercase()));
    let mut seen = HashSet::new();
    for name in names {
        if !seen.insert(name.to_ascii_lowercase()) {
            let mut candidates = (2_u32..).map(|number| format!("{name}_{number}"));
            let unused = candidates.find(|it| taken.insert(it.to_ascii_lowercase()));
            *name = unused.unwrap_or_default();
        }
    }
}
