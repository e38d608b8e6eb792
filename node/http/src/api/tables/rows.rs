//! `GET /v1/tables/{table}`: reads a page of rows, by primary key or by an index.

use std::borrow::Cow;

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hearthdb_api::encoding::Base64;
use hearthdb_api::headers::HEARTH_REVISION;
use hearthdb_api::kv::PAGE_KEYS_MAX;
#[cfg(test)]
use hearthdb_api::tables::RowPage;
use hearthdb_api::tables::TableSummary;
use hearthdb_model::index::IndexDefinition;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::range::{RangePage, RangeRequest};
use hearthdb_state::state::contents::View;
use hearthdb_store::schema::{PlainPart, decode_plain_name, encode_plain_name};
use serde::Serialize;
use serde_json::value::RawValue;

use super::filter::{ColumnFilter, Operator};
use super::index_range::{Filter, find_index, index_range};
use super::read_table;
use crate::api::list::{LIMIT_DEFAULT, key_json_bytes, read_page};
#[cfg(test)]
use crate::extract::consistency::ReadQuery;
#[cfg(test)]
use crate::extract::consistency::RevisionQuery;
use crate::extract::consistency::read_view;
use crate::extract::{path, time};
use crate::openapi::errors;
use crate::response::PAGE_BYTES_MAX;

const PARAMETERS: [&str; 13] = [
    "index", "equal", "start", "end", "after", "limit", "reverse", "count", "revision", "at",
    "column", "operator", "value",
];
/// Upper bound on the JSON size of a page without its rows, and of a row without its key and value.
const ITEM_JSON_BYTES: usize = 128;

errors!(RowErrors: InvalidName, InvalidParameter, FutureRevision, NotFound, Compacted, KeyTooLong,
    Overloaded, NoLeader, IndexUnavailable, ReadFailed);

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct TablePath {
    /// The prefix of the table, such as `users/`.
    #[param(min_length = 1)]
    table: String,
}

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RowQuery {
    /// Selects and sorts by this index instead of the primary key. It is the index's name, or only its
    /// fields, such as `customer,paid_at::time`. An index has no history, and lacks the rows whose
    /// first field is null.
    index: Option<String>,
    /// The value of the first part of the key or field of the index. Repeat it for the next ones.
    /// For an index, `15`, `true` and `null` are JSON, unless the field holds only strings. Write
    /// `"15"` with its quotes to select a string in any case.
    equal: Option<Vec<String>>,
    /// Selects the rows whose next part or field is at least this.
    start: Option<String>,
    /// Selects the rows whose next part or field is less than this, and is not null.
    end: Option<String>,
    /// The previous page's `next`, which is URL-safe Base64.
    #[param(
        pattern = "^([A-Za-z0-9_-]{4})*([A-Za-z0-9_-][AQgw]|[A-Za-z0-9_-]{2}[AEIMQUYcgkosw048])?$"
    )]
    after: Option<String>,
    /// Maximum number of rows to return. A page also ends once it exceeds 4 MiB.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// Whether to list in descending order.
    reverse: Option<bool>,
    /// Whether to return `count`, the exact number of selected rows.
    count: Option<bool>,
    /// An RFC 3339 time reads the rows as they were then. See `GET /v1/kv`.
    #[param(pattern = "^[0-9-]{10}[Tt][0-9:.]{8,}([Zz]|[+-][0-9:]{5})$")]
    at: Option<String>,
    /// Returns only those rows of the page whose value in this column satisfies `operator`. `limit` and
    /// `count` apply before this filter, so a page may be empty although it has a `next`.
    column: Option<String>,
    /// The condition of the filter, `eq` by default. `contains` ignores case.
    #[param(pattern = "^(eq|ne|lt|le|gt|ge|contains|null|not_null)$")]
    operator: Option<String>,
    /// The plain value to compare with, by the type of the column.
    value: Option<String>,
}

/// A [`RowPage`](hearthdb_api::tables::RowPage) that borrows its keys and rows.
#[derive(Serialize)]
struct Page<'a> {
    revision: u64,
    items: Vec<Item<'a>>,
    next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scanned: Option<u64>,
}

/// A [`RowItem`](hearthdb_api::tables::RowItem) that borrows its key and row.
#[derive(Serialize)]
pub(super) struct Item<'a> {
    key: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) primary_key: Option<Vec<PlainPart<'a>>>,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) row: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Base64<&'a [u8]>>,
}

/// List the rows of a table
///
/// `?equal=148` returns the row with that primary key, and `?index=customer&equal=15` the rows with
/// that value in an index. To paginate, pass each page's `next` as `after`. Without an index, also pass
/// the first page's `revision` for a consistent snapshot.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/tables/{table}", tag = "tables", operation_id = "table_rows",
    params(TablePath, RowQuery, RevisionQuery, ReadQuery),
    responses((status = 200, description = "A page of rows", body = RowPage), RowErrors),
))]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let caller = &caller;
    let known = [&PARAMETERS[..], &Consistency::PARAMETERS].concat();
    let params = Parameters::parse_with_repeated(&uri, &known, &["equal"])?;
    let consistency = Consistency::from_parameters(&params)?;
    let mut request = parse_request(caller, &params).await?;
    let operator = Operator::parse(&params)?;
    let table = read_table(caller, consistency, &path::table(&uri)?).await?;
    let column_filter = ColumnFilter::parse(&params, operator, &table)?;

    // Until its range is known, the request counts as a scan of the whole table.
    request.range = KeyRange::prefix(&*table.prefix);
    let scan_permit = caller.admit_scan(&request).await?;
    let (view, mut headers) = read_view(caller, consistency, request.revision).await?;
    let filter = Filter {
        equal: params.get_all("equal").collect(),
        start: params.get("start"),
        end: params.get("end"),
    };
    let index = params.get("index").map(|it| find_index(&view, &table.prefix, it)).transpose()?;
    request.range = match &index {
        Some(index) => index_range(&view, index, &filter)?,
        None => key_range(&table, &filter).map_err(invalid_parameter)?,
    };

    let store = caller.store().await?;
    let (request, index) = (&request, index.as_ref());
    let read = |view: View| async move {
        let Some(index) = index else {
            return Ok(store.range(view, request.clone()).await?);
        };
        let page = view.index_range(index.internal_name(), request);
        page.ok_or_else(|| Problem::index_unavailable(&view, index.name()))
    };
    let (page, values, reservation) =
        read_page(caller, request, view, scan_permit, read, page_memory_bytes).await?;
    let items = page.records.iter().zip(&values);
    let last = page.records.last().filter(|_| page.has_more);
    let body = Page {
        revision: page.revision,
        items: items
            .map(|((key, it), value)| to_item(&table, index, key, it.revision, value))
            .filter(|item| column_filter.as_ref().is_none_or(|filter| filter.matches(item)))
            .collect(),
        next: last.map(|(key, _)| BASE64_URL_SAFE_NO_PAD.encode(key)),
        count: page.count,
        scanned: column_filter.is_some().then_some(page.records.len() as u64),
    };
    headers.insert(HEARTH_REVISION, page.revision.into());
    Ok((headers, reservation.into_response(&body)?).into_response())
}

/// Returns the request, except for its range.
async fn parse_request(caller: &Caller, params: &Parameters) -> Result<RangeRequest, Problem> {
    if params.get("index").is_some() && params.get("at").or(params.get("revision")).is_some() {
        return Err(invalid_parameter(
            "index: an index has no history. Remove index, or at and revision",
        ));
    }
    let after = params.get("after").map(|cursor| BASE64_URL_SAFE_NO_PAD.decode(cursor));
    let after = after.transpose().map_err(|_| {
        invalid_parameter("after: malformed. Pass the previous page's next unchanged")
    })?;
    Ok(RangeRequest {
        after: after.map(Key::from),
        limit: params.limit(LIMIT_DEFAULT, PAGE_KEYS_MAX.into())?,
        bytes_max: PAGE_BYTES_MAX,
        count_values: true,
        reverse: params.flag("reverse")?,
        count: params.flag("count")?,
        revision: match params.get("at") {
            Some(at) => Some(time::revision_at(caller, params, at).await?),
            None => params.number("revision", 1, u64::MAX)?,
        },
        ..RangeRequest::new(KeyRange::prefix(""))
    })
}

/// Returns the keys that `filter` selects.
fn key_range(table: &TableSummary, filter: &Filter<'_>) -> Result<KeyRange, String> {
    let encode = |next: Option<&str>| {
        let values = Vec::from_iter(filter.equal.iter().copied().chain(next));
        encode_plain_name(&table.key, &values).map(|name| format!("{}{name}", table.prefix))
    };
    let selected = match encode(None)? {
        key if filter.equal.len() == table.key.len() => KeyRange::single(key),
        prefix => KeyRange::prefix(prefix),
    };
    let start = encode(filter.start)?;
    let end = filter.end.map(|end| encode(Some(end))).transpose()?;
    Ok(selected.intersect(&KeyRange { start: start.into(), end: end.map(Key::from) }))
}

/// A key appears as `key`, `primary_key` and perhaps `next`. A value is read, parsed, and encoded.
fn page_memory_bytes(page: &RangePage) -> usize {
    let rows = page
        .records
        .iter()
        .map(|(key, record)| ITEM_JSON_BYTES + 5 * key_json_bytes(key) + 4 * record.value_bytes());
    ITEM_JSON_BYTES + rows.sum::<usize>()
}

/// With an `index`, the `position` is a term followed by the key.
fn to_item<'a>(
    table: &TableSummary,
    index: Option<&IndexDefinition>,
    position: &'a Key,
    revision: u64,
    value: &'a [u8],
) -> Item<'a> {
    let (key, primary_key) = match str::from_utf8(position) {
        Ok(text) => {
            let key = index.and_then(|index| index.row_key(text)).unwrap_or(text);
            let name = key.strip_prefix(&table.prefix);
            (key.into(), name.and_then(|name| decode_plain_name(&table.key, name)))
        }
        Err(_) => {
            let text = position.to_string_lossy();
            (index.and_then(|index| index.row_key(&text)).unwrap_or(&text).to_owned().into(), None)
        }
    };
    let row = serde_json::from_slice::<&RawValue>(value).ok();
    Item { key, primary_key, revision, row, value: row.is_none().then_some(Base64(value)) }
}
