//! Cells, and rows of them that wait in a temporary file.

use std::borrow::Cow;
use std::collections::HashSet;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tempfile::SpooledTempFile;

use crate::support::failure::Failure;
use crate::support::import::staging_error;

/// Smaller results need no file.
pub(crate) const MEMORY_BYTES_MAX: usize = 8 << 20;
const BUFFER_BYTES: usize = 64 << 10;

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
    /// An array, an object, or a string that is not Unicode, as it is stored.
    Nested(&'a str),
    Blob(#[serde(borrow)] Cow<'a, [u8]>),
}

impl<'a> Cell<'a> {
    #[inline]
    pub(crate) fn from_json(json: &'a RawValue) -> Self {
        let json = json.get();
        match json.as_bytes().first() {
            Some(b'n') => Self::Null,
            Some(first @ (b't' | b'f')) => Self::Boolean(*first == b't'),
            Some(b'[' | b'{') => Self::Nested(json),
            // JSON permits half of a surrogate pair, which no text can hold.
            Some(b'"') if json.contains('\\') => {
                serde_json::from_str(json).map_or(Self::Nested(json), Self::Text)
            }
            Some(b'"') => Self::Text(json[1..json.len() - 1].into()),
            _ => Self::Number(json.into()),
        }
    }

    pub(crate) fn from_bytes(bytes: &'a [u8]) -> Self {
        str::from_utf8(bytes).map_or(Self::Blob(bytes.into()), |text| Self::Text(text.into()))
    }

    /// Returns the cell without quotes, or `None` for null. A blob is written as PostgreSQL's `bytea`.
    pub(crate) fn to_text(&self) -> Option<Cow<'_, str>> {
        Some(match self {
            Self::Null | Self::Absent => return None,
            Self::Boolean(true) => "true".into(),
            Self::Boolean(false) => "false".into(),
            Self::Number(text) | Self::Text(text) => text.as_ref().into(),
            Self::Nested(json) => (*json).into(),
            Self::Blob(bytes) => format!("\\x{}", hex::encode(bytes)).into(),
        })
    }

    /// Returns the cell as JSON on one line.
    pub(crate) fn to_json(&self) -> String {
        let mut json = String::new();
        self.push_json(&mut json);
        json
    }

    fn push_json(&self, line: &mut String) {
        let text = self.to_text().unwrap_or("null".into());
        match self {
            Self::Text(_) | Self::Blob(_) => push_json_string(line, &text),
            // In valid JSON, a line break can only be whitespace.
            Self::Nested(_) if text.contains('\n') || text.contains('\r') => {
                line.push_str(&text.replace(['\r', '\n'], " "));
            }
            _ => line.push_str(&text),
        }
    }
}

fn push_json_string(line: &mut String, text: &str) {
    // Without an early exit, the compiler tests many bytes at once.
    let needs_escape = |byte| matches!(byte, ..b' ' | b'"' | b'\\');
    if text.bytes().fold(false, |found, byte| found | needs_escape(byte)) {
        line.push_str(&serde_json::Value::from(text).to_string());
    } else {
        line.extend(["\"", text, "\""]);
    }
}

/// Appends an object with the cells that are not absent, without a line end.
pub(crate) fn push_json_object<'a>(
    line: &mut String,
    members: impl Iterator<Item = (&'a str, Cow<'a, Cell<'a>>)>,
) {
    line.push('{');
    for (position, (name, cell)) in members.filter(|(_, cell)| **cell != Cell::Absent).enumerate() {
        if position > 0 {
            line.push(',');
        }
        push_json_string(line, name);
        line.push(':');
        cell.push_json(line);
    }
    line.push('}');
}

/// Rows, in the order in which they were added.
pub(crate) struct Rows {
    pub(crate) count: u64,
    file: BufWriter<SpooledTempFile>,
}

impl Rows {
    pub(crate) fn new() -> Self {
        let file = BufWriter::with_capacity(BUFFER_BYTES, SpooledTempFile::new(MEMORY_BYTES_MAX));
        Self { count: 0, file }
    }

    pub(crate) fn push(&mut self, cells: &[Cell<'_>]) -> Result<(), Failure> {
        self.count += 1;
        let record = bincode::serialize(cells).map_err(io::Error::other).map_err(file_failure)?;
        self.file.write_all(&record.len().to_le_bytes()).map_err(file_failure)?;
        self.file.write_all(&record).map_err(file_failure)
    }

    /// Visits each row. No row may be added afterwards.
    pub(crate) fn for_each(
        &mut self,
        mut visit: impl FnMut(Vec<Cell<'_>>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.file.rewind().map_err(file_failure)?;
        let mut file = BufReader::with_capacity(BUFFER_BYTES, self.file.get_mut());
        let mut record = Vec::new();
        for _ in 0..self.count {
            visit(read_record(&mut file, &mut record).map_err(file_failure)?)?;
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

/// Describes the failure of a temporary file.
pub(crate) fn file_failure(error: io::Error) -> Failure {
    Failure::Failed(staging_error(error))
}

/// Appends `_2`, `_3` and so on to each name that repeats an earlier one. Names are compared as
/// `fold` returns them.
pub(crate) fn make_unique<'a>(
    names: impl IntoIterator<Item = &'a mut String>,
    fold: fn(&str) -> String,
) {
    let names = Vec::from_iter(names);
    let mut taken = HashSet::<_>::from_iter(names.iter().map(|name| fold(name)));
    let mut seen = HashSet::new();
    for name in names {
        if !seen.insert(fold(name)) {
            let mut candidates = (2_u32..).map(|number| format!("{name}_{number}"));
            let unused = candidates.find(|it| taken.insert(fold(it)));
            *name = unused.unwrap_or_default();
        }
    }
}
