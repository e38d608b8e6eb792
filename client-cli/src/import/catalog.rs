//! Declares imported tables in the catalog.

use std::io;

use hearth_client::client::Client;
use hearth_client::error::Error;
use hearth_client::kv::Consistency;
use hearth_client::txn::{Condition, Op, Txn};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_api::tables::{CATALOG_PREFIX, TableInfo, TableList, TableSummary};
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

/// Replaces the declaration that the import has `seen` with `info`. Returns `false`, and writes nothing, if
/// another client has made a different one meanwhile.
pub(crate) async fn declare(
    client: &Client,
    seen: &TableSummary,
    info: &TableInfo,
) -> Result<bool, Failure> {
    let key = format!("{CATALOG_PREFIX}{}", seen.prefix);
    let value = serde_json::to_vec(info).map_err(io::Error::from)?;
    let wanted = TableSummary::new(&seen.prefix, Some(&value));
    let put = Op::put(key.clone(), value.into(), Some(JSON_CONTENT_TYPE.to_owned()), None, None);
    // The list of tables has no revision of an entry, so only a refusal leads to it.
    let mut revision: Option<u64> = None;
    loop {
        let exists = revision.is_none().then_some(false);
        let condition = Condition { key: key.clone(), revision, exists, ..Condition::default() };
        let txn = Txn { conditions: vec![condition], ..Txn::unconditional([put.clone()]) };
        match send(client, &txn).await {
            Ok(response) if response.succeeded => return Ok(true),
            Ok(_) => {}
            Err(Failure::Client(Error::Api(problem))) => return Err(write_failure(&key, problem)),
            Err(failure) => return Err(failure),
        }
        let stored = client.kv_get(&key, Consistency::Linearizable).await?;
        let current = TableSummary::new(&seen.prefix, stored.as_ref().map(|it| &*it.bytes));
        if current.is_declared && !has_declaration(seen, &current) {
            return Ok(current == wanted);
        }
        revision = stored.map(|stored| stored.revision);
    }
}

/// Returns whether `table` is `declared`, apart from its rows and indexes.
pub(crate) fn has_declaration(table: &TableSummary, declared: &TableSummary) -> bool {
    *table == TableSummary { rows: table.rows, indexes: table.indexes.clone(), ..declared.clone() }
}
