//! Declares imported tables in the catalog.

use std::io;

use hearth_client::client::Client;
use hearth_client::error::Error;
use hearth_client::txn::{Op, Txn};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_api::tables::{CATALOG_PREFIX, TableInfo, TableList};
use serde_json::json;

use crate::support::bulk_write::send;
use crate::support::failure::Failure;
use crate::support::import::write_failure;

pub(crate) const JSON_CONTENT_TYPE: &str = "application/json";
/// A node reads the catalog as one page, which has [`PAGE_KEYS_MAX`] keys and this size.
const CATALOG_BYTES_MAX: usize = 4 << 20;
/// Upper bound on the size of an entry without its prefix, key and columns.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// Fails if the catalog would be too large for a node to list after these `entries` are written. Every
/// command on tables needs that list.
pub(crate) fn check_room(
    tables: &TableList,
    entries: &[(&str, &TableInfo)],
) -> Result<(), Failure> {
    let is_replaced = |prefix: &str| entries.iter().any(|(other, _)| *other == prefix);
    let kept = tables.items.iter().filter(|table| table.is_declared && !is_replaced(&table.prefix));
    let kept = kept.map(|table| json!([table.prefix, table.key, table.columns, table.types]));
    let all = kept.chain(entries.iter().map(|entry| json!(entry)));
    let sizes = Vec::from_iter(all.map(|entry| ENTRY_OVERHEAD_BYTES + entry.to_string().len()));
    let (count, bytes) = (sizes.len(), sizes.iter().sum::<usize>());
    let excess = if count > PAGE_KEYS_MAX.into() {
        format!("{count} tables; the limit is {PAGE_KEYS_MAX}")
    } else if bytes > CATALOG_BYTES_MAX {
        format!("{bytes} bytes; the limit is {CATALOG_BYTES_MAX}")
    } else {
        return Ok(());
    };
    Err(Failure::Failed(format!(
        "nothing was imported: the catalog would have {excess}. Remove a table with `hearth table drop`"
    )))
}

/// Writes the entry of the table with `prefix`.
pub(crate) async fn declare(
    client: &Client,
    prefix: &str,
    info: &TableInfo,
) -> Result<(), Failure> {
    let key = format!("{CATALOG_PREFIX}{prefix}");
    let value = serde_json::to_vec(info).map_err(io::Error::from)?;
    let put = Op::put(key.clone(), value.into(), Some(JSON_CONTENT_TYPE.to_owned()), None, None);
    match send(client, &Txn::unconditional([put])).await {
        Err(Failure::Client(Error::Api(problem))) => Err(write_failure(&key, problem)),
        result => result.map(drop),
    }
}
