//! Maps each column to a type of DuckDB that holds all its values, or refuses the column.
//!
//! The type is known only after the last row, so the file has text that does not depend on it, and a
//! view converts that. A refused column raises its error in the view, and so only in a query that
//! uses it.

use std::borrow::Cow;

use hearth_client::tables::{ColumnType, Notation};
use hearthdb_model::index::Timestamp;

use super::column_use::ColumnUse;
use crate::data::column::{Column, Kind};
use crate::data::csv;
use crate::data::flat::FlatRow;
use crate::data::rows::Cell;
use crate::data::stage::Encode;
use crate::data::time::is_date;
use crate::support::failure::Failure;

/// Separates the cells in a file. Text rarely has it, which lets DuckDB read the file in parallel.
pub(super) const DELIMITER: char = '\t';
/// DuckDB's limit.
const DECIMAL_DIGITS_MAX: i64 = 38;
/// A decimal has this many digits before its point if they fit, so that most constants do.
const WHOLE_DIGITS_MIN: i64 = 10;
const NANOSECONDS_PER_SECOND: u32 = 1_000_000_000;
/// The times that DuckDB can hold in microseconds, and in nanoseconds.
const SECONDS_MAX: u64 = 9_000_000_000_000;
const NANOSECOND_TYPE_SECONDS_MAX: u64 = 9_223_200_000;

/// A type of DuckDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SqlType {
    /// A type to which the file's text can be cast.
    Cast(&'static str),
    /// The number of all digits, and of those after the point.
    Decimal(i64, i64),
    /// The file has hexadecimal digits.
    Blob,
    /// For this and the next two, the file has the nanoseconds since 1970, or an infinity.
    Date,
    Microseconds,
    Nanoseconds,
}

pub(super) const VARCHAR: SqlType = SqlType::Cast("VARCHAR");
pub(super) const BIGINT: SqlType = SqlType::Cast("BIGINT");

impl SqlType {
    pub(super) fn name(self) -> String {
        match self {
            Self::Cast(name) => name.to_owned(),
            Self::Decimal(digits, scale) => format!("DECIMAL({digits}, {scale})"),
            Self::Blob => "BLOB".to_owned(),
            Self::Date => "DATE".to_owned(),
            Self::Microseconds => "TIMESTAMPTZ".to_owned(),
            Self::Nanoseconds => "TIMESTAMPTZ_NS".to_owned(),
        }
    }

    /// Returns the expression that converts `text`, which is a column of the file.
    pub(super) fn convert(self, text: &str) -> String {
        let name = self.name();
        let microseconds = format!("({text}::HUGEINT // 1000)::BIGINT");
        let time = match self {
            Self::Cast(_) | Self::Decimal(..) => return format!("{text}::{name}"),
            Self::Blob => return format!("unhex({text})"),
            Self::Date => format!("make_timestamp({microseconds})"),
            Self::Microseconds => format!("make_timestamptz({microseconds})"),
            Self::Nanoseconds => format!("make_timestamp_ns({text}::BIGINT)"),
        };
        format!("CASE WHEN {text} LIKE '%infinity' THEN {text}::{name} ELSE {time}::{name} END")
    }
}

/// Writes the file of a table, and surveys its columns.
#[derive(Clone)]
pub(super) struct Encoder {
    /// The names of the columns that are loaded as text.
    as_text: Vec<String>,
    used: ColumnUse,
    /// One for each visible column.
    surveys: Vec<Survey>,
}

/// The extremes of a column's values.
#[derive(Debug, Clone, Default)]
struct Survey {
    /// Whether the file has null in place of the values.
    is_omitted: bool,
    /// The most digits before the point, after it, and after it without trailing zeros.
    whole_digits: i64,
    written_scale: i64,
    needed_scale: i64,
    /// Whether a number has a point or an exponent.
    has_fraction: bool,
    exceeds_64_bits: bool,
    exceeds_128_bits: bool,
    has_date: bool,
    has_time_of_day: bool,
    has_nanoseconds: bool,
    exceeds_nanosecond_type: bool,
    /// The first row with a value that no type of its kind holds, such as a leap second.
    unfit_row: Option<String>,
}

impl Encoder {
    pub(super) fn new(as_text: &[String], used: &ColumnUse) -> Self {
        Self { as_text: as_text.to_vec(), used: used.clone(), surveys: Vec::new() }
    }

    /// Returns whether the column is loaded as its stored text.
    fn is_text(&self, column: &Column) -> bool {
        self.as_text.iter().any(|name| name.eq_ignore_ascii_case(&column.name))
    }

    /// Returns the type of the visible column at `position`. If that cannot hold all its values, also
    /// returns the reason, as the end of a sentence about the column.
    pub(super) fn sql_type(&self, position: usize, column: &Column) -> (SqlType, Option<String>) {
        let survey = self.surveys.get(position).cloned().unwrap_or_default();
        let (sql_type, problem) = match column.info.r#type {
            _ if survey.is_omitted => {
                let problem = "was not loaded, because the statement does not name it. Name it";
                return (VARCHAR, Some(problem.to_owned()));
            }
            _ if self.is_text(column) => return (VARCHAR, None),
            _ if is_json(column) => (SqlType::Cast("JSON"), None),
            ColumnType::Integer | ColumnType::Unsigned => (survey.integer_type(), None),
            ColumnType::Float => (SqlType::Cast("DOUBLE"), None),
            ColumnType::Decimal => survey.decimal_type(),
            ColumnType::Time => survey.time_type(),
            ColumnType::Bytes => (SqlType::Blob, None),
            _ if column.has(Kind::Number) && survey.has_fraction => survey.decimal_type(),
            _ if column.has(Kind::Number) => (survey.integer_type(), None),
            r#type if r#type == ColumnType::Boolean || column.has(Kind::Boolean) => {
                (SqlType::Cast("BOOLEAN"), None)
            }
            _ if column.info.notation == Some(Notation::Quantity) => {
                let problem = "holds money or intervals, which would compare as text. Import it as \
                    a number";
                (VARCHAR, Some(problem))
            }
            _ => (VARCHAR, None),
        };
        let unfit = survey.unfit_row.map(|row| {
            format!("has a value in the row {row} that no {} can hold. Correct it", sql_type.name())
        });
        let problem = column.type_problem().or(unfit).or(problem.map(str::to_owned));
        (sql_type, problem.map(|problem| format!("{problem}, or pass --as-text with its name")))
    }
}

fn is_json(column: &Column) -> bool {
    match column.info.r#type {
        ColumnType::Json => true,
        ColumnType::Unknown => column.is_mixed() || column.has(Kind::Nested),
        _ => false,
    }
}

impl Encode for Encoder {
    fn encode(&mut self, row: &FlatRow<'_>, lines: &mut String) -> Result<(), Failure> {
        for (position, (column, cell)) in row.cells().enumerate() {
            if position == self.surveys.len() {
                // DuckDB would skip an empty line.
                let is_omitted = position > 0 && !self.used.includes(&column.name);
                self.surveys.push(Survey { is_omitted, ..Survey::default() });
            }
            if position > 0 {
                lines.push(DELIMITER);
            }
            if self.surveys[position].is_omitted {
                continue;
            }
            let is_text = self.is_text(column);
            let survey = &mut self.surveys[position];
            let encoded =
                if is_text { Some(Cow::Borrowed(cell)) } else { survey.add(column, cell) };
            if let Some(encoded) = encoded {
                csv::push_cell(lines, &encoded);
            } else {
                survey.unfit_row.get_or_insert_with(|| row.name());
            }
        }
        lines.push('\n');
        Ok(())
    }
}

impl Survey {
    /// Returns the cell for the file, or `None` if no type of its kind can hold it.
    fn add<'a>(&mut self, column: &Column, cell: &'a Cell<'_>) -> Option<Cow<'a, Cell<'a>>> {
        let text = match (column.info.r#type, cell) {
            (_, Cell::Null | Cell::Absent) | (ColumnType::Float, _) => {
                return Some(Cow::Borrowed(cell));
            }
            (_, Cell::Text(_)) if is_json(column) => cell.to_json(),
            (ColumnType::Time, _) => self.add_time(&cell.to_text()?)?,
            (ColumnType::Bytes, _) => match &*column.decode(cell) {
                Cell::Blob(bytes) => hex::encode(bytes),
                _ => return None,
            },
            _ if is_json(column) => return Some(Cow::Borrowed(cell)),
            (_, Cell::Number(text)) | (ColumnType::Decimal, Cell::Text(text)) => {
                return self.add_number(text).map(|()| Cow::Borrowed(cell));
            }
            _ => return Some(Cow::Borrowed(cell)),
        };
        Some(Cow::Owned(Cell::Text(text.into())))
    }

    /// Returns `None` unless the number is finite.
    fn add_number(&mut self, text: &str) -> Option<()> {
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let whole_length = unsigned.bytes().take_while(u8::is_ascii_digit).count();
        let (whole, rest) = unsigned.split_at(whole_length);
        let whole = whole.trim_start_matches('0');
        let length = |digits: &str| i64::try_from(digits.len()).ok();
        if rest.is_empty() {
            self.whole_digits = self.whole_digits.max(length(whole)?);
            if text.parse::<i64>().is_err() {
                self.exceeds_64_bits = true;
                self.exceeds_128_bits |= text.parse::<i128>().is_err();
            }
            return Some(());
        }

        self.has_fraction = true;
        let (fraction, exponent) = rest.split_once(['e', 'E']).unwrap_or((rest, "0"));
        let fraction = fraction.strip_prefix('.').unwrap_or(fraction);
        if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let exponent = i64::from(exponent.parse::<i32>().ok()?);
        let leading_zeros = length(fraction)? - length(fraction.trim_start_matches('0'))?;
        let whole_digits = if whole.is_empty() { -leading_zeros } else { length(whole)? };
        self.whole_digits = self.whole_digits.max(whole_digits + exponent);
        self.written_scale = self.written_scale.max(length(fraction)? - exponent);
        let needed_scale = length(fraction.trim_end_matches('0'))? - exponent;
        self.needed_scale = self.needed_scale.max(needed_scale);
        Some(())
    }

    /// Returns the text for the file.
    fn add_time(&mut self, text: &str) -> Option<String> {
        if matches!(text, "infinity" | "-infinity") {
            return Some(text.to_owned());
        }
        let (seconds, nanoseconds) = Timestamp::parse(text)?.to_unix()?;
        // DuckDB has no leap seconds.
        if nanoseconds >= NANOSECONDS_PER_SECOND || seconds.unsigned_abs() > SECONDS_MAX {
            return None;
        }
        *(if is_date(text) { &mut self.has_date } else { &mut self.has_time_of_day }) = true;
        self.has_nanoseconds |= !nanoseconds.is_multiple_of(1000);
        self.exceeds_nanosecond_type |= seconds.unsigned_abs() > NANOSECOND_TYPE_SECONDS_MAX;
        let total = i128::from(seconds) * i128::from(NANOSECONDS_PER_SECOND);
        Some((total + i128::from(nanoseconds)).to_string())
    }

    /// Even an unsigned column gets a signed type, in which a difference can be negative.
    fn integer_type(&self) -> SqlType {
        match (self.exceeds_64_bits, self.exceeds_128_bits) {
            (false, _) => BIGINT,
            (true, false) => SqlType::Cast("HUGEINT"),
            (true, true) => SqlType::Cast("BIGNUM"),
        }
    }

    /// The type is no wider than necessary: DuckDB rounds where it combines two that exceed its limit.
    fn decimal_type(&self) -> (SqlType, Option<&'static str>) {
        if self.whole_digits + self.needed_scale > DECIMAL_DIGITS_MAX {
            let problem = "needs more than the 38 digits of a DECIMAL. If it holds floats, state \
                that type";
            return (SqlType::Decimal(DECIMAL_DIGITS_MAX, 0), Some(problem));
        }
        let scale = self.written_scale.min(DECIMAL_DIGITS_MAX - self.whole_digits);
        let digits = (self.whole_digits.max(WHOLE_DIGITS_MIN) + scale).min(DECIMAL_DIGITS_MAX);
        (SqlType::Decimal(digits, scale), None)
    }

    fn time_type(&self) -> (SqlType, Option<&'static str>) {
        if self.has_nanoseconds {
            let problem = "has nanoseconds, and times outside the years 1678 to 2261, which no one \
                type can hold. Correct it";
            (SqlType::Nanoseconds, self.exceeds_nanosecond_type.then_some(problem))
        } else if self.has_date && !self.has_time_of_day {
            (SqlType::Date, None)
        } else {
            (SqlType::Microseconds, None)
        }
    }
}
