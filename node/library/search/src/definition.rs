//! The fields of an index, and the words that a row has in them.

use std::fmt;

use serde_json::Value;

use crate::words::{Word, for_each_word};

/// Stands between the items of an array, so that no phrase spans two. It is not a word of any text.
const ITEM_SEPARATOR: &str = "¶ ";

#[derive(Debug, Clone)]
pub(crate) struct Definition {
    /// The prefix of the table.
    pub(crate) table: String,
    pub(crate) fields: &'static [&'static str],
    pub(crate) scope_field: Option<&'static str>,
}

impl Definition {
    /// Returns the scope of a row as JSON, or `""` if the index has no scopes. Returns `None` if the row
    /// has none.
    pub(crate) fn scope(&self, row: &Value) -> Option<String> {
        self.scope_field.map_or(Some(String::new()), |path| scope_text(field(row, path)))
    }

    /// Returns the words of each field, with `prefix` before each and a space after it.
    pub(crate) fn columns(&self, row: &Value, prefix: &str) -> Vec<String> {
        let column = |path: &&str| {
            let mut column = String::new();
            append_words(&mut column, field(row, path), prefix);
            column
        };
        self.fields.iter().map(column).collect()
    }

    /// Returns what precedes each word in the scope with this number. Each scope then has its own lists of
    /// rows, so a search in a small one is fast.
    pub(crate) fn word_prefix(&self, scope_id: i64) -> String {
        self.scope_field.map_or_default(|_| format!("{scope_id}x"))
    }
}

/// Writes the name of the index, such as `notes/:search:title,body:by:user`.
impl fmt::Display for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:search:{}", self.table, self.fields.join(","))?;
        self.scope_field.map_or(Ok(()), |field| write!(f, ":by:{field}"))
    }
}

/// Returns the JSON of a string, an integer or a boolean. Equal values of other types may differ in theirs.
pub(crate) fn scope_text(value: &Value) -> Option<String> {
    let is_exact = value.is_string() || value.is_boolean() || value.is_u64() || value.is_i64();
    is_exact.then(|| value.to_string())
}

/// A missing field is null.
fn field<'a>(row: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(row, |value, name| &value[name])
}

fn append_words(column: &mut String, value: &Value, prefix: &str) {
    let mut append_item = |item| {
        append_words(column, item, prefix);
        column.push_str(ITEM_SEPARATOR);
    };
    let text = match value {
        Value::Null | Value::Bool(_) => return,
        Value::Array(items) => return items.iter().for_each(append_item),
        Value::Object(fields) => return fields.values().for_each(&mut append_item),
        Value::Number(number) => &number.to_string(),
        Value::String(text) => text,
    };
    for_each_word(text, |word: Word| column.extend([prefix, &word.text, " "]));
}
