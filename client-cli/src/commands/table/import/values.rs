//! Gives the values of a file their meaning: decides which cells of CSV are null, reads PostgreSQL's
//! arrays, and passes the rest to the conversion of their column's type.

use std::borrow::Cow;

use hearth_client::tables::{ColumnInfo, ColumnType};
use hearthdb_store::schema::convert::{
    Ambiguity, BytesFormat, ConversionError, DecimalMark, Source, Spelling, TimeFormat, convert,
};
use serde_json::value::RawValue;

use crate::import::csv::Cell;
use crate::import::rows::Value;
use crate::support::import::quote;

/// The words that databases write for null. As text, they are refused until `--null` is given.
const DATABASE_NULLS: [&str; 2] = ["NULL", r"\N"];
/// The words that other programs write. They are also ordinary text, such as the code of Namibia.
const OTHER_NULLS: [&str; 7] = ["NA", "N/A", "#N/A", "None", "null", "NaT", "<NA>"];
/// PostgreSQL's limit.
const ARRAY_DIMENSIONS_MAX: usize = 6;

/// The options that settle what an ambiguous value means.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Ambiguous values")]
pub(super) struct SpellingArgs {
    /// Decimal mark of the numbers in CSV and in strings, as in 1,234.5 or 1.234,5
    #[arg(long, value_name = "MARK")]
    decimal_mark: Option<MarkArg>,
    /// Meaning of a date such as 02/01/2027, or of a number in a column of times
    #[arg(long, value_name = "FORMAT")]
    dates: Option<DatesArg>,
    /// Notation of bytes that neither begin with \x nor end with Base64's padding
    #[arg(long, value_name = "NOTATION")]
    bytes: Option<BytesArg>,
    /// Cell without quotes that means null in CSV, such as NULL or NA [default: the empty cell]
    #[arg(long, value_name = "TEXT")]
    null: Option<String>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum MarkArg {
    Point,
    Comma,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum DatesArg {
    Dmy,
    Mdy,
    Unix,
    UnixMs,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum BytesArg {
    Hex,
    Base64,
    Escape,
}

/// The type of a column's values in an import.
#[derive(Debug, Clone, Default)]
pub(super) struct ValueType {
    pub(super) info: ColumnInfo,
    /// Whether the application or `--types` lists the column, if only with an unknown type.
    pub(super) is_listed: bool,
    /// The type of the elements, if the column is an array of PostgreSQL.
    pub(super) element: Option<ColumnInfo>,
}

/// Converts the values of one file. Each error is the end of a sentence about the column.
pub(super) struct ValueReader<'a> {
    spelling: Spelling,
    null: Option<&'a str>,
}

impl SpellingArgs {
    /// `decimal_mark` is what the format of the file suggests.
    pub(super) fn reader(&self, decimal_mark: DecimalMark) -> ValueReader<'_> {
        let spelling = Spelling {
            decimal_mark: self.decimal_mark.map_or(decimal_mark, |mark| match mark {
                MarkArg::Point => DecimalMark::Point,
                MarkArg::Comma => DecimalMark::Comma,
            }),
            times: self.dates.map(|format| match format {
                DatesArg::Dmy => TimeFormat::DayFirst,
                DatesArg::Mdy => TimeFormat::MonthFirst,
                DatesArg::Unix => TimeFormat::UnixSeconds,
                DatesArg::UnixMs => TimeFormat::UnixMilliseconds,
            }),
            bytes: self.bytes.map(|format| match format {
                BytesArg::Hex => BytesFormat::Hex,
                BytesArg::Base64 => BytesFormat::Base64,
                BytesArg::Escape => BytesFormat::Escape,
            }),
        };
        ValueReader { spelling, null: self.null.as_deref() }
    }
}

impl ValueReader<'_> {
    /// Returns the JSON to store.
    pub(super) fn read<'v>(
        &self,
        r#type: &ValueType,
        value: Value<'v>,
    ) -> Result<Cow<'v, str>, String> {
        match value {
            Value::Json(json) => match &r#type.element {
                // SQLite has an array in a string.
                Some(element) if let Ok(text) = serde_json::from_str::<String>(json) => {
                    self.read_array(element, &text).map(Cow::Owned)
                }
                Some(element) if json.starts_with('[') => {
                    self.read_array(element, json).map(Cow::Owned)
                }
                _ => self.convert(&r#type.info, Source::Json(json)),
            },
            Value::Cell(cell) if self.is_null(&r#type.info, cell) => {
                self.convert(&r#type.info, Source::Json("null"))
            }
            Value::Cell(cell) => {
                self.read_cell(r#type, cell).map_err(|reason| {
                    match DATABASE_NULLS.iter().chain(&OTHER_NULLS).find(|word| cell.text == **word)
                    {
                        Some(word) if !cell.is_quoted => {
                            format!("{reason}. If it means null, pass --null '{word}'")
                        }
                        _ => reason,
                    }
                })
            }
        }
    }

    /// As in PostgreSQL's COPY, a cell in quotes is never null, and `--null` replaces the empty cell.
    fn is_null(&self, info: &ColumnInfo, cell: &Cell<'_>) -> bool {
        let is_marked = !cell.is_quoted && cell.text == self.null.unwrap_or_default();
        match info.r#type {
            // Spreadsheets and pandas write empty text without quotes.
            ColumnType::Text if info.notation.is_none() => {
                is_marked && !(cell.text.is_empty() && info.is_not_null)
            }
            ColumnType::Unknown | ColumnType::Bytes => is_marked,
            // No other type has an empty value.
            _ => is_marked || cell.text.trim().is_empty(),
        }
    }

    fn read_cell<'v>(
        &self,
        r#type: &ValueType,
        cell: &'v Cell<'_>,
    ) -> Result<Cow<'v, str>, String> {
        let text = &*cell.text;
        if let Some(element) = &r#type.element {
            return self.read_array(element, text).map(Cow::Owned);
        }
        let source = match r#type.info.r#type {
            ColumnType::Text | ColumnType::Unknown
                if !cell.is_quoted && self.null.is_none() && DATABASE_NULLS.contains(&text) =>
            {
                return Err(format!("is {text}, without quotes. If it is text, pass --null ''"));
            }
            ColumnType::Unknown => untyped_source(r#type, cell)?,
            _ => Source::Text(text),
        };
        self.convert(&r#type.info, source)
    }

    fn convert<'v>(&self, info: &ColumnInfo, source: Source<'v>) -> Result<Cow<'v, str>, String> {
        convert(info, source, &self.spelling).map_err(|ConversionError { reason, ambiguity }| {
            let option = match ambiguity {
                None => return reason,
                Some(Ambiguity::DecimalMark) => "--decimal-mark point or --decimal-mark comma",
                Some(Ambiguity::DateOrder) => "--dates dmy or --dates mdy",
                Some(Ambiguity::TimeUnit) => "--dates unix or --dates unix-ms for a Unix time",
                Some(Ambiguity::Bytes) => "--bytes hex, --bytes base64 or --bytes escape",
            };
            format!("{reason}, or pass {option}")
        })
    }

    /// Converts each element of a JSON array, or of PostgreSQL's `{1,2}`.
    fn read_array(&self, element: &ColumnInfo, text: &str) -> Result<String, String> {
        let mut rest = text.trim();
        if rest.starts_with('[') {
            return self.read_json_array(element, rest, ARRAY_DIMENSIONS_MAX);
        }
        let array = self.take_sql_array(element, &mut rest, ARRAY_DIMENSIONS_MAX)?;
        array.filter(|_| rest.is_empty()).ok_or_else(|| not_an_array(text))
    }

    fn read_json_array(
        &self,
        element: &ColumnInfo,
        json: &str,
        dimensions_max: usize,
    ) -> Result<String, String> {
        let items = serde_json::from_str::<Vec<&RawValue>>(json).map_err(|_| not_an_array(json))?;
        let items = items.into_iter().map(RawValue::get).map(|item| {
            let is_dimension = item.starts_with('[') && element.r#type != ColumnType::Json;
            match is_dimension && dimensions_max > 1 {
                true => self.read_json_array(element, item, dimensions_max - 1).map(Cow::Owned),
                false => self.convert(element, Source::Json(item)),
            }
        });
        Ok(format!("[{}]", items.collect::<Result<Vec<_>, _>>()?.join(",")))
    }

    /// Consumes an array as PostgreSQL writes it (its manual, section 8.15.6). Returns `None` if `rest`
    /// does not begin with one.
    fn take_sql_array(
        &self,
        element: &ColumnInfo,
        rest: &mut &str,
        dimensions_max: usize,
    ) -> Result<Option<String>, String> {
        let mut items = Vec::new();
        if dimensions_max == 0 || !take(rest, '{') {
            return Ok(None);
        }
        while !take(rest, '}') {
            if !items.is_empty() && !take(rest, ',') {
                return Ok(None);
            }
            let item = match take_sql_element(rest) {
                None => self.take_sql_array(element, rest, dimensions_max - 1)?,
                Some(Cell { text, is_quoted: false }) if text == "NULL" => Some("null".to_owned()),
                Some(cell) => Some(self.convert(element, Source::Text(&cell.text))?.into_owned()),
            };
            let Some(item) = item else { return Ok(None) };
            items.push(item);
        }
        Ok(Some(format!("[{}]", items.join(","))))
    }
}

/// Without a type, only the quotes of Hearth's own export tell a string from a number.
fn untyped_source<'v>(r#type: &ValueType, cell: &'v Cell<'_>) -> Result<Source<'v>, String> {
    let text = &*cell.text;
    let is_json = serde_json::from_str::<&RawValue>(text).is_ok_and(|json| json.get() == text);
    match text.as_bytes().first() {
        Some(b'[' | b'{') if is_json => Err(format!(
            "has no type, so {} may be text or JSON. List it in --types as text or json",
            quote(text)
        )),
        _ if cell.is_quoted => Ok(Source::Text(text)),
        _ if is_json => Ok(Source::Json(text)),
        _ if r#type.is_listed => Ok(Source::Text(text)),
        _ => Err(format!(
            "has no type to read {} with. List it in --types, or remove it",
            quote(text)
        )),
    }
}

/// Consumes an element that is not itself an array.
fn take_sql_element<'a>(rest: &mut &'a str) -> Option<Cell<'a>> {
    let Some(quoted) = rest.strip_prefix('"') else {
        let (text, after) = rest.split_at(rest.find(['{', '}', ',', '"']).filter(|end| *end > 0)?);
        *rest = after;
        return Some(Cell { text: text.trim().into(), is_quoted: false });
    };
    let mut text = String::new();
    let mut characters = quoted.chars();
    loop {
        match characters.next()? {
            '"' => break,
            '\\' => text.push(characters.next()?),
            other => text.push(other),
        }
    }
    *rest = characters.as_str();
    Some(Cell { text: text.into(), is_quoted: true })
}

/// Consumes `character` and the spaces after it, if it is next.
fn take(rest: &mut &str, character: char) -> bool {
    rest.strip_prefix(character).map(|after| *rest = after.trim_start()).is_some()
}

fn not_an_array(text: &str) -> String {
    format!(r#"must be an array such as ["a","b"] or {{a,b}}, not {}"#, quote(text))
}
