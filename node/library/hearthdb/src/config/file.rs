//! Reads the TOML file and flattens its tables into setting names.

use std::path::Path;

use hearthdb_api::text::file::read_text_file;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config::sources::documented_name;

/// A key in the configuration file.
pub(crate) struct Entry {
    /// The flattened name: `x` in the table `[raft]` becomes `raft_x`.
    pub(super) key: String,
    /// The value as text, or one value per element of an array.
    pub(super) values: Vec<String>,
    /// The line number, starting at 1.
    pub(super) line: usize,
}

/// Returns the file's keys in order. A parse error starts with its line number.
pub(super) fn read(path: &Path) -> Result<Vec<Entry>, String> {
    let text = read_text_file(path).map_err(|error| error.to_string())?;
    let line = |offset: usize| text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
    let table = DeTable::parse(&text).map_err(|error| {
        // The full error shows the source line with a caret, but one line is enough.
        let line = error.span().map_or(1, |span| line(span.start));
        format!("line {line}: {}", error.message().replace('\n', " "))
    })?;
    let mut entries = Vec::new();
    flatten("", table.get_ref(), &line, &mut entries)?;
    entries.sort_by_key(|entry| entry.line);
    Ok(entries)
}

fn flatten(
    prefix: &str,
    table: &DeTable<'_>,
    line: &impl Fn(usize) -> usize,
    entries: &mut Vec<Entry>,
) -> Result<(), String> {
    for (name, value) in table {
        let line_of_name = line(name.span().start);
        let key = if prefix.is_empty() {
            name.get_ref().to_string()
        } else {
            format!("{prefix}_{}", name.get_ref())
        };
        let values = match value.get_ref() {
            DeValue::Table(inner) => {
                flatten(&key, inner, line, entries)?;
                continue;
            }
            DeValue::Array(items) => items.iter().map(scalar).collect::<Result<_, _>>(),
            _ => scalar(value).map(|value| vec![value]),
        };
        let values = values.map_err(|reason| {
            format!("line {line_of_name}: {}: {reason}", documented_name(&key, &[]))
        })?;
        entries.push(Entry { key, values, line: line_of_name });
    }
    Ok(())
}

/// Parses a standalone TOML array such as `["-c", "exit 3"]`.
pub(super) fn parse_list(text: &str) -> Result<Vec<String>, String> {
    let value = DeValue::parse(text).map_err(|error| error.message().replace('\n', " "))?;
    let items = value.get_ref().as_array().ok_or("is not a list")?;
    items.iter().map(scalar).collect()
}

fn scalar(value: &Spanned<DeValue<'_>>) -> Result<String, String> {
    match value.get_ref() {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map(|number| number.to_string())
            .map_err(|error| error.to_string()),
        DeValue::Float(number) => Ok(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Ok(flag.to_string()),
        other => Err(format!("a value of type {} is not allowed here", other.type_str())),
    }
}

/// Returns the field name of the known key that is most similar to `key`, if any is similar.
pub(super) fn closest_key<'a>(key: &str, keys: &'a clap::Command) -> Option<&'a str> {
    keys.get_arguments()
        .map(|arg| arg.get_id().as_str())
        .map(|id| (strsim::jaro_winkler(key, id), id))
        .filter(|(similarity, _)| *similarity > 0.8)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, id)| id)
}
