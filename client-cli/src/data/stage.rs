//! Encodes a whole table into a file, for an export or SQL.
//!
//! Each row is encoded as it arrives, although any later row may add a column. The first rows
//! therefore wait in memory, and usually show all columns. If a later one does change them, the
//! table is read a second time, at the same revision.

use std::io::{self, Write};

use hearth_client::tables::TableSummary;

use super::flat::{FlatRow, Flattener};
use super::rows::file_failure;
use super::snapshot::Snapshot;
use crate::support::failure::Failure;

/// Limits of the rows that wait in memory.
const SAMPLE_ROWS_MAX: usize = 1000;
const SAMPLE_BYTES_MAX: usize = 4 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// A format of rows.
pub(crate) trait Encode: Clone + Send + 'static {
    /// Appends the row and a line end.
    fn encode(&mut self, row: &FlatRow<'_>, lines: &mut String) -> Result<(), Failure>;
}

/// A table whose rows are all in `file`.
pub(crate) struct Staged<E, W> {
    /// Knows the final columns.
    pub(crate) flattener: Flattener,
    /// Has encoded each row once, by those columns.
    pub(crate) encoder: E,
    pub(crate) file: W,
    pub(crate) rows: u64,
}

/// One reading of the table.
struct Pass<E, W> {
    staged: Staged<E, W>,
    /// The keys and values that wait, and their size.
    sample: Vec<(Vec<u8>, Vec<u8>)>,
    sample_bytes: usize,
    /// The layout by which rows are encoded, or `None` while they wait.
    layout: Option<u64>,
    /// Encoded rows that are not written yet.
    lines: String,
}

/// Reads `table`, and writes its rows to an empty file that `create` returns. Fails at a row whose key
/// has another type, or whose value is not JSON.
pub(crate) async fn stage_table<E: Encode, W: Write + Send + 'static>(
    snapshot: &mut Snapshot,
    table: &TableSummary,
    encoder: E,
    create: impl Fn() -> io::Result<W>,
) -> Result<Staged<E, W>, Failure> {
    let mut flattener = Flattener::new(table)?;
    // The second pass cannot change the columns, because the first has seen the same rows.
    loop {
        let file = create().map_err(file_failure)?;
        let staged = Staged { flattener, encoder: encoder.clone(), file, rows: 0 };
        let pass = Pass {
            staged,
            sample: Vec::new(),
            sample_bytes: 0,
            layout: None,
            lines: String::new(),
        };
        let mut pass = snapshot.scan_table(table, pass, Pass::add).await?;
        pass.end_sample()?;
        if pass.layout == Some(pass.staged.flattener.layout()) {
            pass.write()?;
            return Ok(pass.staged);
        }
        flattener = pass.staged.flattener;
    }
}

impl<E: Encode, W: Write> Pass<E, W> {
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Failure> {
        let row = self.staged.flattener.flatten(key, value)?;
        if let Some(malformed) = row.flattener().malformed() {
            return Err(Failure::Failed(format!("{malformed}. Correct or delete it")));
        }
        let Some(layout) = self.layout else {
            self.sample.push((key.to_vec(), value.to_vec()));
            self.sample_bytes += key.len() + value.len();
            let is_full =
                self.sample.len() == SAMPLE_ROWS_MAX || self.sample_bytes >= SAMPLE_BYTES_MAX;
            return if is_full { self.end_sample() } else { Ok(()) };
        };
        if layout == row.flattener().layout() {
            self.staged.encoder.encode(&row, &mut self.lines)?;
            self.staged.rows += 1;
        }
        drop(row);
        if self.lines.len() >= BUFFER_BYTES { self.write() } else { Ok(()) }
    }

    /// Encodes the rows that wait, if any.
    fn end_sample(&mut self) -> Result<(), Failure> {
        self.layout.get_or_insert(self.staged.flattener.layout());
        std::mem::take(&mut self.sample).iter().try_for_each(|(key, value)| self.add(key, value))
    }

    fn write(&mut self) -> Result<(), Failure> {
        self.staged.file.write_all(self.lines.as_bytes()).map_err(file_failure)?;
        self.lines.clear();
        Ok(())
    }
}
