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

/// Creates a table of measurements, each with the results of Hearth and etcd and the upper bound
/// on their ratio.
pub fn targets_table(rows: impl IntoIterator<Item = (String, [f64; 2], f64)>) -> Table {
    let mut table = table(1, ["", "hearth", "etcd", "ratio", "target", "result"]);
    for (name, [hearth, etcd], bound) in rows {
        let ratio = hearth / etcd;
        table.add_row([
            name,
            format!("{hearth:.1}"),
            format!("{etcd:.1}"),
            format!("{ratio:.2}"),
            format!("≤ {bound}"),
            if ratio <= bound { "met" } else { "MISSED" }.to_owned(),
        ]);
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

/// Converts bytes to MiB.
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
