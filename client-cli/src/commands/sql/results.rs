//! Runs one query, and prints its rows.

use serde_json::value::RawValue;

use super::duckdb::{Duckdb, literal};
use super::script::unexpected;
use crate::data::printer::{Layout, Printer};
use crate::data::rows::Cell;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::spinner;

/// The cells of a column of a result. DuckDB sends each as text, so that no number is rounded.
#[derive(Clone, Copy)]
enum Shape {
    Boolean,
    Number,
    Blob,
    /// JSON, a list, a struct or a map.
    Json,
    Text,
}

impl Shape {
    fn new(type_name: &str) -> Self {
        let name = type_name.split('(').next().unwrap_or_default();
        let is_nested = type_name.ends_with(']') || ["STRUCT", "TUPLE", "MAP"].contains(&name);
        match name {
            _ if is_nested => Self::Json,
            "JSON" => Self::Json,
            "BOOLEAN" => Self::Boolean,
            "BLOB" => Self::Blob,
            "INTEGER" | "UINTEGER" | "BIGNUM" | "DECIMAL" | "FLOAT" | "DOUBLE" => Self::Number,
            _ if name.ends_with("INT") => Self::Number,
            _ => Self::Text,
        }
    }

    /// Returns the expression for the column at `position`, from 1.
    fn expression(self, position: usize, type_name: &str) -> String {
        match self {
            Self::Blob => format!(r"'\x' || lower(hex(#{position}))"),
            Self::Json if type_name != "JSON" => format!("to_json(#{position})"),
            _ => format!("#{position}"),
        }
    }

    fn to_cell(self, text: Option<&str>) -> Cell<'_> {
        let Some(text) = text else { return Cell::Null };
        match (self, text) {
            (Self::Boolean, _) => Cell::Boolean(text == "true"),
            // JSON has no such numbers.
            (Self::Number, "inf") => Cell::Text("Infinity".into()),
            (Self::Number, "-inf") => Cell::Text("-Infinity".into()),
            (Self::Number, "nan" | "-nan") => Cell::Text("NaN".into()),
            (Self::Number, _) if text.trim_prefix('-').starts_with('.') => {
                Cell::Number(text.replacen('.', "0.", 1).into())
            }
            (Self::Number, _) => Cell::Number(text.into()),
            (Self::Json, _) if serde_json::from_str::<&RawValue>(text).is_ok() => {
                Cell::Nested(text)
            }
            _ => Cell::Text(text.into()),
        }
    }
}

/// Prints the result of `statement`. DuckDB's function `query` runs nothing but one `SELECT`.
pub(super) async fn print_query(
    statement: &str,
    duckdb: &mut Duckdb,
    layout: Layout,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let mut progress = Some(spinner("running the query"));
    let query = format!("query({})", literal(statement));
    let (mut names, mut shapes, mut expressions) = (Vec::new(), Vec::new(), Vec::new());
    let add_column = |row: Vec<Option<String>>| {
        let [Some(name), Some(type_name)] = &row[..] else { return Err(unexpected()) };
        let shape = Shape::new(type_name);
        names.push(name.clone());
        shapes.push(shape);
        expressions.push(shape.expression(shapes.len(), type_name));
        Ok(())
    };
    let description = format!("(DESCRIBE FROM {query})");
    duckdb.select(&["column_name", "column_type"], &description, add_column).await?;

    let mut printer = Printer::new(layout, names);
    let print_row = |row: Vec<Option<String>>| {
        drop(progress.take());
        let cells = shapes.iter().zip(&row).map(|(shape, text)| shape.to_cell(text.as_deref()));
        printer.row(&Vec::from_iter(cells), output)
    };
    duckdb.select(&expressions, &query, print_row).await?;
    drop(progress);
    printer.flush(output)?;
    output.flush()
}
