//! `Store::transact`.

mod access;
mod contention;
mod inserts;
mod isolation;
mod limits;
mod model;
mod stale_views;
mod usage;
mod values;

use hearth::{Result, Store, Table};

use crate::backends::write;

type Rows = Table<i64, u64>;

const GROUPS: Table<i64, (u64, u64)> = Table::new("groups/");
const ROWS: Rows = Table::new("rows/");

/// Creates rows with the value 0.
async fn fill(store: &Store, table: &Rows, names: impl IntoIterator<Item = u64>) -> Result<()> {
    for names in Vec::from_iter(names).chunks(1000) {
        write(store, |tx| names.iter().for_each(|it| _ = tx.put(table.key(*it), &0))).await?;
    }
    Ok(())
}
