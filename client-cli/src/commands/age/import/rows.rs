//! Reads rows of a name and an age.

use std::collections::BTreeMap;

use hearth_client::limits::NAME_BYTES_MAX;
use hearthdb_api::columns::ColumnType;
use hearthdb_store::schema::convert::{DecimalMark, Source, Spelling, convert};

use crate::commands::age::put::parse_age;
use crate::import::csv::{self, Dialect};
use crate::import::input::Input;
use crate::import::json::is_json;
use crate::import::rows::{Format, Row, Value, fold_name};
use crate::support::import::quote;

const COLUMNS: [&str; 2] = ["name", "age"];

/// The ages of each name, in input order.
pub(super) type AgeLists = BTreeMap<String, Vec<u8>>;

/// Reads all of `input`.
pub(super) fn read(input: &mut Input) -> Result<AgeLists, String> {
    let format = detect_format(input)?;
    let mut lists = AgeLists::new();
    let is_complete = format.read(input, |_, row| {
        let (name, age) = parse_row(row, format.decimal_mark())?;
        lists.entry(name).or_default().push(age);
        Ok(())
    })?;
    // The remainder of a truncated row can be valid, as in "Ada,3" from "Ada,36".
    if !is_complete {
        let reason = "the last row has no newline, so the input may be truncated. Export it again, \
            or add the newline";
        return Err(reason.to_owned());
    }
    Ok(lists)
}

/// Without a header, the separator is the one that makes the first row a name and an age.
fn detect_format(input: &mut Input) -> Result<Format, String> {
    if is_json(input.rest()) {
        return Ok(Format::Json);
    }
    let without_header = |dialect| Format::Csv {
        // A name may begin or end with a space.
        dialect: Dialect { is_padded: false, ..dialect },
        names: COLUMNS.map(str::to_owned).into(),
    };
    let first_row = csv::preview(input).next().map_or("", |(record, _)| record);
    let (mut valid, mut plausible) = (Vec::new(), None);
    if Dialect::candidates(first_row).next().is_none() {
        // Its quotes are malformed, which reading it reports.
        plausible = Some(Dialect { separator: ',', is_padded: false });
    }
    for (dialect, cells) in Dialect::candidates(first_row) {
        let [_, age, extra @ ..] = &cells[..] else { continue };
        plausible.get_or_insert(dialect);
        let is_age = to_age(Value::Cell(age), without_header(dialect).decimal_mark()).is_ok();
        if is_age && extra.iter().all(|cell| cell.is_blank()) {
            valid.push(dialect);
        }
    }
    match valid[..] {
        [dialect] => Ok(without_header(dialect)),
        [] => {
            let format = Format::from_header(input, &COLUMNS)?.or(plausible.map(without_header));
            format.ok_or_else(|| {
                "the input has no header with the columns name and age, and its first row is not a \
                 name and an age. Export those two as CSV or JSON"
                    .to_owned()
            })
        }
        _ => {
            Err("several separators make the first row a name and an age. Add a header".to_owned())
        }
    }
}

fn parse_row(row: &Row<'_>, mark: DecimalMark) -> Result<(String, u8), String> {
    let find = |column: &str| {
        let mut values =
            row.iter().filter(|(name, _)| *name == column || fold_name(name) == column);
        match (values.next(), values.next()) {
            (Some((_, value)), None) => Ok(*value),
            (Some(_), Some(_)) => Err(format!("the column {column} appears twice. Remove one")),
            (None, _) => Err(format!("the column {column} is missing. Add it")),
        }
    };
    let name = match find("name")? {
        Value::Cell(cell) => cell.text.to_string(),
        Value::Json(json) => serde_json::from_str::<Option<String>>(json)
            .map_err(|_| format!("the name is {}, not a string of Unicode", quote(json)))?
            .unwrap_or_default(),
    };
    if name.is_empty() {
        return Err("the name is NULL or empty. Correct or exclude the row".to_owned());
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(format!(
            "the name has {} bytes; the maximum is {NAME_BYTES_MAX}. Correct or exclude the row",
            name.len()
        ));
    }
    Ok((name, to_age(find("age")?, mark)?))
}

fn to_age(value: Value<'_>, decimal_mark: DecimalMark) -> Result<u8, String> {
    let source = match value {
        Value::Json(json) => Source::Json(json),
        Value::Cell(cell) => Source::Text(&cell.text),
    };
    let (Source::Json(text) | Source::Text(text)) = source;
    if matches!(source, Source::Json("null") | Source::Text("")) {
        return Err("the age is NULL or empty. Correct or exclude the row".to_owned());
    }
    let spelling = Spelling { decimal_mark, ..Spelling::default() };
    let integer = convert(&ColumnType::Unsigned.into(), source, &spelling).unwrap_or(text.into());
    parse_age(&integer).map_err(|expected| {
        format!("invalid age {}: {expected}. Correct or exclude the row", quote(text))
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, sink};

    use super::*;
    use crate::support::output::{self, Output};

    /// The output of `COPY … TO STDOUT CSV HEADER` in PostgreSQL 18.6.
    const POSTGRES: &str = include_str!("postgres.csv");

    fn read_text(text: &str) -> Result<AgeLists, String> {
        let mut output = Output::to_writers(output::Format::Table, sink(), sink());
        Input::parse_reader(Box::new(Cursor::new(text.to_owned())), &mut output, read)
    }

    #[test]
    fn reads_postgres_output_with_or_without_header() {
        let expected = AgeLists::from([
            ("Ada".to_owned(), vec![36, 7, 36]),
            ("Lovelace, \"Ada\"".to_owned(), vec![0]),
            ("two\nlines".to_owned(), vec![150]),
            ("\\.".to_owned(), vec![1]),
            (" Zoë ".to_owned(), vec![2]),
            ("NULL".to_owned(), vec![3]),
            ("name".to_owned(), vec![4]),
        ]);
        let without_header = POSTGRES.strip_prefix("name,age\n").unwrap();
        for text in [POSTGRES, without_header] {
            for text in [text, &format!("\u{feff}{text}")] {
                assert_eq!(read_text(text).unwrap(), expected, "{text}");
            }
        }
    }

    #[test]
    fn reads_the_same_ages_in_every_format() {
        let expected = AgeLists::from([("Lee, Ann".to_owned(), vec![36, 7])]);
        for text in [
            "Lee, Ann;36\r\n\r\nLee, Ann;7\r\n",
            "Lee, Ann\t36.0\nLee, Ann\t7.0\n",
            "Lee, Ann|36|\nLee, Ann|7|\n",
            "Our staff\n\nID;AGE;Name\n1;36,0;Lee, Ann\n;;\n2;7;Lee, Ann\n",
            r#"[{"name":"Lee, Ann","age":36},{"Name":"Lee, Ann","age":"7"}]"#,
            "{\"name\":\"Lee, Ann\",\"age\":36.0}\n{\"age\":7,\"name\":\"Lee, Ann\"}",
        ] {
            assert_eq!(read_text(text).as_ref(), Ok(&expected), "{text}");
        }
        assert!(read_text("Ann;36,0\n").unwrap_err().contains("several separators"));
    }
}
