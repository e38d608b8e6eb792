//! `/v1/tables`: the tables and their rows, for people and tools. Keys and indexed values are plain
//! here, so that no client has to know their encodings.

pub(crate) mod check;
mod filter;
mod index_range;
pub(crate) mod rows;

use std::collections::BTreeMap;

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_api::tables::{CATALOG_PREFIX, TableIndex, TableList, TableSummary};
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::buffers::Reservation;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::mvcc::range::{RangePage, RangeRequest};
use hearthdb_state::state::contents::View;
use hearthdb_state::state::indexes::query::IndexState;
use hearthdb_state::state::policy::Action;

use crate::api::indexes;
use crate::api::list::{key_json_bytes, read_page};
#[cfg(test)]
use crate::extract::consistency::ReadQuery;
use crate::extract::consistency::read_view;
use crate::openapi::errors;
use crate::response::PAGE_BYTES_MAX;

/// Upper bound on the JSON size of a table without its names, and of an index with its table.
const TABLE_JSON_BYTES: usize = 300;
const INDEX_JSON_BYTES: usize = 2500;

errors!(ListErrors: InvalidParameter, PrefixTooLarge, Overloaded, NoLeader, ReadFailed);

/// List tables
///
/// Returns each table that the principal may read as a whole: those that an application or
/// `hearth table import` has declared, and any other prefix that has an index.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/tables", tag = "tables", operation_id = "table_list",
    params(ReadQuery),
    responses((status = 200, description = "The tables", body = TableList), ListErrors),
))]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let params = Parameters::parse(&uri, &Consistency::PARAMETERS)?;
    let consistency = Consistency::from_parameters(&params)?;
    let (view, _) = read_view(&caller, consistency, None).await?;
    let (entries, reservation) =
        read_catalog(&caller, view, KeyRange::prefix(CATALOG_PREFIX)).await?;
    let mut tables = BTreeMap::from_iter(entries.into_iter().map(|it| (it.prefix.clone(), it)));

    let (view, headers) = read_view(&caller, consistency, None).await?;
    for status in view.index_statuses() {
        if status.state == IndexState::Dropping {
            continue;
        }
        let definition = status.definition.clone();
        let prefix = definition.prefix();
        let table =
            tables.entry(prefix.to_owned()).or_insert_with(|| TableSummary::new(prefix, None));
        table.indexes.push(TableIndex {
            name: definition.name().to_owned(),
            fields: definition.fields_text().split(',').map(str::to_owned).collect(),
            state: indexes::to_info(status).state,
        });
    }
    let may_read =
        |prefix: &str| caller.authorize(Action::Read, "table", &KeyRange::prefix(prefix)).is_ok();
    let items = tables.into_values().filter(|table| may_read(&table.prefix)).map(|table| {
        let rows = view.count_client_keys(&KeyRange::prefix(&*table.prefix));
        TableSummary { rows, ..table }
    });
    let list = TableList {
        revision: view.revision(),
        is_restricted: !may_read(""),
        items: items.collect(),
    };
    Ok((headers, reservation.into_response(&list)?).into_response())
}

async fn read_table(
    caller: &Caller,
    consistency: Consistency,
    prefix: &str,
) -> Result<TableSummary, Problem> {
    let (view, _) = read_view(caller, consistency, None).await?;
    let has_index = view.indexes.iter().any(|index| index.definition.prefix() == prefix);
    let entry = KeyRange::single(format!("{CATALOG_PREFIX}{prefix}"));
    let (mut tables, _) = read_catalog(caller, view, entry).await?;
    tables.pop().or_else(|| has_index.then(|| TableSummary::new(prefix, None))).ok_or_else(|| {
        let detail = format!(
            "table: no table has the prefix {prefix:?}. Pass a whole prefix from GET /v1/tables, \
             such as users/"
        );
        Problem::new(Code::NotFound, detail)
    })
}

/// Returns the tables whose entries in the catalog are within `range`, and the memory for a response
/// with them. A principal that may read a table need not be allowed to read its entry.
async fn read_catalog(
    caller: &Caller,
    view: View,
    range: KeyRange,
) -> Result<(Vec<TableSummary>, Reservation), Problem> {
    let store = caller.store().await?;
    let request = &RangeRequest {
        limit: PAGE_KEYS_MAX.into(),
        bytes_max: PAGE_BYTES_MAX,
        count_values: true,
        ..RangeRequest::new(range)
    };
    let index_bytes = view.indexes.iter().len() * INDEX_JSON_BYTES;
    let memory_bytes = |page: &RangePage| {
        let tables = page.records.iter().map(|(key, record)| {
            TABLE_JSON_BYTES + 2 * key_json_bytes(key) + 4 * record.value_bytes()
        });
        TABLE_JSON_BYTES + index_bytes + tables.sum::<usize>()
    };
    let read = |view| async move { Ok(store.range(view, request.clone()).await?) };
    let (page, values, reservation) =
        read_page(caller, request, view, None, read, memory_bytes).await?;
    if page.has_more {
        let detail = format!(
            "the catalog has over {PAGE_KEYS_MAX} tables or {PAGE_BYTES_MAX} bytes. Delete the unused \
             keys under {CATALOG_PREFIX}"
        );
        return Err(Problem::new(Code::PrefixTooLarge, detail));
    }
    let tables = page.records.iter().zip(&values).filter_map(|((key, _), value)| {
        let prefix = str::from_utf8(key).ok()?.strip_prefix(CATALOG_PREFIX)?;
        // No declaration has such a prefix.
        let is_table = !prefix.is_empty() && !prefix.starts_with('\0');
        is_table.then(|| TableSummary::new(prefix, Some(value)))
    });
    Ok((tables.collect(), reservation))
}
