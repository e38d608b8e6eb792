//! Summarising and formatting results.

use comfy_table::{CellAlignment, Row, Table, presets};

/// Creates a borderless table. The columns after the first `label_columns` are right-aligned.
pub fn table(label_columns: usize, header: impl Into<Row>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header);
    for column in table.column_iter_mut().skip(label_columns) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Returns the median, or NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 0 => f64::midpoint(values[middle - 1], values[middle]),
        _ => values[middle],
    }
}

/// Returns the median of each column.
pub fn medians<const N: usize>(rows: &[[f64; N]]) -> [f64; N] {
    std::array::from_fn(|i| median(rows.iter().map(|row| row[i]).collect()))
}

/// Formats a measurement with at least three significant digits, unless it is below 0.1.
pub fn format_value(value: f64) -> String {
    let decimals = [1.0, 10.0, 100.0].into_iter().filter(|&bound| value < bound).count();
    format!("{value:.decimals$}")
}
