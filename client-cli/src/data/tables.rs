//! The names of tables and rows, as users type and read them.

use hearth_client::tables::{TableList, TableSummary};
use hearthdb_model::terminal::shell_quote;
use hearthdb_store::schema::{PlainPart, decode_plain_key};

use crate::support::failure::Failure;

/// Returns the table with this prefix or name, if there is one. As in SQL, case need not match.
pub(crate) fn find_table<'a>(
    tables: &'a TableList,
    name: &str,
) -> Result<Option<&'a TableSummary>, Failure> {
    let rules: [&dyn Fn(&TableSummary) -> bool; 4] = [
        &|table| table.prefix == default_prefix(name),
        &|table| table.prefix == name,
        &|table| table.name == name,
        &|table| table.name.eq_ignore_ascii_case(name) || table.prefix.eq_ignore_ascii_case(name),
    ];
    for rule in rules {
        match Vec::from_iter(tables.items.iter().filter(|table| rule(table))).as_slice() {
            [] => {}
            [table] => return Ok(Some(table)),
            several => {
                let prefixes = Vec::from_iter(several.iter().map(|table| &table.prefix));
                let reason = format!("{name} may be any of {prefixes:?}. Write its prefix instead");
                return Err(Failure::Failed(reason));
            }
        }
    }
    Ok(None)
}

/// Returns `name/`, unless the name ends with a separator.
pub(crate) fn default_prefix(name: &str) -> String {
    let has_separator = name.ends_with(|last: char| !last.is_alphanumeric());
    if has_separator { name.to_owned() } else { format!("{name}/") }
}

/// Like [`find_table`], but fails if there is none.
pub(crate) fn require_table<'a>(
    tables: &'a TableList,
    name: &str,
) -> Result<&'a TableSummary, Failure> {
    find_table(tables, name)?.ok_or_else(|| {
        let mut problem = format!("the table {name} does not exist");
        if tables.is_restricted {
            problem += ", or this principal may not read all of it";
        }
        Failure::Failed(match table_names(tables).as_slice() {
            [] if tables.is_restricted => format!("{problem}. Use a token that has its prefix"),
            [] => format!("{problem}. Declare it with App::table, or use `hearth table import`"),
            names => format!("{problem}. Use one of: {}", names.join(", ")),
        })
    })
}

/// Returns the name of each table, or its prefix if that name would not select it.
pub(crate) fn table_names(tables: &TableList) -> Vec<String> {
    let names = tables.items.iter().map(|table| match find_table(tables, &table.name) {
        Ok(Some(found)) if found == table => table.name.clone(),
        _ => table.prefix.clone(),
    });
    names.collect()
}

/// Returns a row as the arguments of `hearth table get`, such as `users 148`, and any other key as it is.
pub(crate) fn plain_key(tables: &[TableSummary], key: &str) -> String {
    let Some((table, parts)) = decode_plain_key(tables, key) else { return key.to_owned() };
    let parts = parts.iter().map(|part| match part {
        PlainPart::Text(text) => shell_quote(text),
        _ => part.to_json(),
    });
    format!("{} {}", table.name, Vec::from_iter(parts).join(" "))
}
