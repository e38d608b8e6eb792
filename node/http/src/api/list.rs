//! `/v1/kv`: paginated listing of a range of keys, and deletion of keys by prefix.

use axum::Json;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hearthdb_api::encoding::Base64;
use hearthdb_api::headers::{HEARTH_BACKGROUND, HEARTH_REVISION};
use hearthdb_api::kv::{DeletePrefixResponse, KeyItem, KeyPage, PAGE_KEYS_MAX, PrefixItem};
use hearthdb_model::limits::KEY_BYTES_MAX;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::budget::Permit;
use hearthdb_server::request::buffers::Reservation;
use hearthdb_server::request::caller::{Caller, Consistency, ResultSize};
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Op, PREFIX_KEYS_MAX};
use hearthdb_state::command::reply::Reply;
use hearthdb_state::mvcc::range::{CommonPrefix, RangePage, RangeRequest, Rollup};
use hearthdb_state::state::contents::View;
use hearthdb_state::state::record::PinnedRecord;

#[cfg(test)]
use crate::extract::consistency::ReadQuery;
#[cfg(test)]
use crate::extract::consistency::RevisionQuery;
use crate::extract::consistency::{read_view, read_view_for_bulk_work};
use crate::extract::encoding::ValueEncoding;
#[cfg(test)]
use crate::extract::range::RangeQuery;
use crate::extract::range::{Selection, parse_cursor, to_cursor};
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::write::WriteOptions;
use crate::extract::{RequestHead, path, time};
use crate::openapi::errors;
use crate::response::{PAGE_BYTES_MAX, content_type, data_headers, json_string_bytes};

/// The parameters that a list of keys shares with a query of an index.
pub(super) const PAGE_PARAMETERS: [&str; 10] =
    ["prefix", "start", "end", "after", "offset", "limit", "values", "text", "reverse", "count"];
pub(super) const LIMIT_DEFAULT: u64 = 100;
/// Upper bounds on the JSON size of a page without its entries, of an item without its key, media
/// type and value, and of a common prefix without its name.
const PAGE_JSON_BYTES: usize = 112;
const ITEM_JSON_BYTES: usize = 232;
const PREFIX_JSON_BYTES: usize = 48;
/// Number of common prefixes that can be skipped for the cost of one operation. Each takes a seek.
const SKIPPED_PREFIXES_PER_COST: usize = 4;

errors!(ListErrors: InvalidParameter, FutureRevision, Compacted, KeyTooLong, Overloaded, NoLeader,
    RevisionNotReached, ReadFailed);
errors!(DeleteErrors: InvalidParameter, InvalidHeader, LockLost, PrefixTooLarge, KeyTooLong,
    IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown);

/// The query parameters of a list request, in addition to the shared ones.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// Lists one level of a hierarchy. Keys that contain this string after `prefix` are grouped
    /// into `prefixes` instead of being listed. Cannot be combined with `start` or `end`.
    #[param(min_length = 1)]
    delimiter: Option<String>,
    /// List only the entries after this one, in list order. Pass the previous page's `next`.
    after: Option<String>,
    /// Number of keys to skip, after applying `after`. Cannot be combined with `delimiter`.
    offset: Option<u64>,
    /// Maximum number of keys and common prefixes to return. A page also ends once it exceeds
    /// 4 MiB.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// Whether to include the values. The default is the value of `text`.
    values: Option<bool>,
    /// Whether to list the keys in descending order.
    #[param(default = false)]
    reverse: Option<bool>,
    /// Whether to return `count`, the exact number of selected keys, and a `count` for each
    /// common prefix.
    #[param(default = false)]
    count: Option<bool>,
    /// An RFC 3339 time lists the keys as they were then: with every change up to a second earlier,
    /// and none later. It needs a linearizable read, and cannot be combined with `revision`, which
    /// should replace it on later pages.
    ///
    /// An integer is the minimum revision that the response must reflect. Unlike `revision`, it
    /// permits newer data and is not affected by compaction.
    #[param(pattern = "^([0-9]+|[0-9-]{10}[Tt][0-9:.]{8,}([Zz]|[+-][0-9:]{5}))$")]
    at: Option<String>,
}

/// The query parameters of a prefix delete.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct DeleteQuery {
    /// The prefix of the keys to delete, 1 to 16,384 bytes.
    #[param(min_length = 1)]
    prefix: String,
}

/// List keys
///
/// Returns the selected keys in byte order, starting after `after`. To paginate, pass each page's
/// `next` as `after`. Every key that exists throughout the pagination is returned exactly once. For
/// a consistent snapshot, also pass the first page's `revision` as `revision`.
///
/// With `delimiter`, the keys that share a part up to the next delimiter are returned as one common
/// prefix, like a folder.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/kv", tag = "keys", operation_id = "kv_list",
    params(RangeQuery, ListQuery, ValueEncoding, RevisionQuery, ReadQuery),
    responses((status = 200, description = "A page of keys", body = KeyPage<'static>), ListErrors),
))]
pub async fn list(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let RequestHead { uri, headers, .. } = head;
    let own = ["delimiter", "revision", "at"];
    let known = [&PAGE_PARAMETERS[..], &own, &Consistency::PARAMETERS].concat();
    let params = Parameters::parse(&uri, &known)?;
    let (request, encoding) = parse_page(&params, Selection::from_query(&uri)?.range)?;
    let (revision, min_revision) = match params.get("at") {
        Some(at) if !at.bytes().all(|byte| byte.is_ascii_digit()) => {
            (Some(time::revision_at(&caller, &params, at).await?), 0)
        }
        _ => (
            params.number("revision", 1, u64::MAX)?,
            params.number("at", 0, u64::MAX)?.unwrap_or(0),
        ),
    };
    let request = &RangeRequest { rollup: parse_rollup(&params)?, revision, ..request };
    let consistency = Consistency::from_parameters(&params)?;
    let store = caller.store().await?;
    let scan_permit = caller.admit_scan(request).await?;
    let is_background = headers.get(HEARTH_BACKGROUND).is_some_and(|value| value == "true");
    let (mut view, headers) = if is_background {
        read_view_for_bulk_work(&caller, consistency, request.revision).await?
    } else {
        read_view(&caller, consistency, request.revision).await?
    };
    if view.revision() < min_revision {
        drop(view);
        view = caller.view_at_least(min_revision).await?;
    }
    let read = |view| async move { Ok(store.range(view, request.clone()).await?) };
    respond_with_page(&caller, request, encoding, (view, headers), scan_permit, read).await
}

/// Parses the [`PAGE_PARAMETERS`], except those that have selected `range`.
pub(super) fn parse_page(
    params: &Parameters,
    range: KeyRange,
) -> Result<(RangeRequest, ValueEncoding), Problem> {
    let encoding = ValueEncoding::from_parameters(params)?;
    let request = RangeRequest {
        after: params.get("after").map(|after| parse_cursor("after", after)).transpose()?,
        offset: params.number("offset", 0, u64::MAX)?.unwrap_or(0),
        limit: params.limit(LIMIT_DEFAULT, PAGE_KEYS_MAX.into())?,
        bytes_max: PAGE_BYTES_MAX,
        count_values: params.flag("values")? || encoding.text && params.get("values").is_none(),
        reverse: params.flag("reverse")?,
        count: params.flag("count")?,
        ..RangeRequest::new(range)
    };
    Ok((request, encoding))
}

/// Responds with the page that `read` takes from `view`. See [`read_page`].
pub(super) async fn respond_with_page<F: Future<Output = Result<RangePage, Problem>>>(
    caller: &Caller,
    request: &RangeRequest,
    encoding: ValueEncoding,
    (view, mut headers): (View, HeaderMap),
    scan_permit: Option<Permit>,
    read: impl Fn(View) -> F,
) -> Result<Response, Problem> {
    let memory_bytes = |page: &RangePage| page_memory_bytes(request, page, encoding);
    let (page, values, reservation) =
        read_page(caller, request, view, scan_permit, read, memory_bytes).await?;
    headers.insert(HEARTH_REVISION, page.revision.into());
    let body = to_key_page(request, &page, &values, encoding, caller.store().await?.now_ms());
    Ok((headers, reservation.into_response(&body)?).into_response())
}

/// Returns the page that `read` takes from `view`, or from a later view if the request has to wait for
/// memory. Also returns its values, if they were requested, and a reservation of `memory_bytes`.
pub(super) async fn read_page<F: Future<Output = Result<RangePage, Problem>>>(
    caller: &Caller,
    request: &RangeRequest,
    view: View,
    scan_permit: Option<Permit>,
    read: impl Fn(View) -> F,
    memory_bytes: impl Fn(&RangePage) -> usize,
) -> Result<(RangePage, Vec<Bytes>, Reservation), Problem> {
    let (read, memory_bytes) = (&read, &memory_bytes);
    let read = |view: View| async move {
        let page = read(view).await?;
        let bytes = memory_bytes(&page);
        Ok::<_, Problem>(((page, bytes), ResultSize::unpaced(bytes)))
    };
    let ((page, bytes), reservation) = caller.read_and_reserve(view, read).await?;
    let seeks = page.prefixes.len() / SKIPPED_PREFIXES_PER_COST;
    caller.pace(Cost(Cost::of_bytes(bytes).0 + seeks)).await?;
    drop(scan_permit);
    let values = match request.count_values {
        true => {
            let records = page.records.iter().map(|(_, record)| record.clone());
            let records = Vec::from_iter(records);
            caller.store().await?.read_values(&records, records.len() > 1).await?
        }
        false => Vec::new(),
    };
    Ok((page, values, reservation))
}

/// Parses `delimiter`. A common prefix always begins with `prefix`, so it reveals nothing outside
/// the range that the permission check has accepted.
fn parse_rollup(params: &Parameters) -> Result<Option<Rollup>, Problem> {
    let Some(delimiter) = params.get("delimiter") else {
        return Ok(None);
    };
    if params.get("start").or(params.get("end")).or(params.get("offset")).is_some() {
        return Err(invalid_parameter(
            "delimiter: cannot be combined with start, end or offset. Use prefix and after",
        ));
    }
    let prefix = params.get("prefix").unwrap_or_default();
    match Rollup::new(prefix.as_bytes(), delimiter.as_bytes()) {
        Some(rollup) if delimiter.len() <= KEY_BYTES_MAX => Ok(Some(rollup)),
        _ => Err(invalid_parameter(format!(
            "delimiter: {} bytes. Use 1 to {KEY_BYTES_MAX} bytes, or omit the parameter",
            delimiter.len()
        ))),
    }
}

/// Returns the key or common prefix after which the next page starts.
fn last_entry<'a>(request: &RangeRequest, page: &'a RangePage) -> Option<&'a Key> {
    let key = page.records.last().map(|(key, _)| key);
    let prefix = page.prefixes.last().map(|entry| &entry.prefix);
    let candidates = key.into_iter().chain(prefix);
    if request.reverse { candidates.min() } else { candidates.max() }
}

/// Returns an upper bound on the page's size as JSON, plus the values to be read for it.
fn page_memory_bytes(request: &RangeRequest, page: &RangePage, encoding: ValueEncoding) -> usize {
    let item = |(key, record): &(Key, PinnedRecord)| {
        let value_bytes = if request.count_values { record.value_bytes() } else { 0 };
        ITEM_JSON_BYTES
            + key_json_bytes(key)
            + json_string_bytes(record.content_type())
            + encoding.memory_bytes(value_bytes as u64)
    };
    let prefix = |entry: &CommonPrefix| PREFIX_JSON_BYTES + key_json_bytes(&entry.prefix);
    PAGE_JSON_BYTES
        + last_entry(request, page).map_or(0, key_json_bytes)
        + page.records.iter().map(item).sum::<usize>()
        + page.prefixes.iter().map(prefix).sum::<usize>()
}

/// Returns an upper bound on the JSON size of a key or prefix, in an entry or as `next`.
pub(super) fn key_json_bytes(key: &Key) -> usize {
    // A replacement character adds at most two bytes per byte, and Base64 less than two. The
    // constant covers the padding, and the field name or the cursor's prefix.
    json_string_bytes(key) + key.as_binary().map_or(0, |key| 4 * key.len() + 32)
}

/// `values` has one entry per record, or is empty if the values were not requested.
fn to_key_page<'a>(
    request: &RangeRequest,
    page: &'a RangePage,
    values: &'a [Bytes],
    encoding: ValueEncoding,
    now_ms: u64,
) -> KeyPage<'a> {
    let items = page.records.iter().enumerate().map(|(index, (key, record))| {
        let value = values.get(index);
        let text = value.and_then(|value| encoding.as_text(value));
        KeyItem {
            key: key.to_string_lossy(),
            key_base64: key.as_binary().map(|key| Base64(key.into())),
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            size: record.value_bytes(),
            content_type: content_type(record).map(Into::into),
            expires_in_ms: record.expires_in_ms(now_ms),
            session: record.session(),
            value: value.filter(|_| text.is_none()).map(|value| Base64(value[..].into())),
            text: text.map(Into::into),
        }
    });
    let prefixes = page.prefixes.iter().map(|entry| PrefixItem {
        prefix: entry.prefix.to_string_lossy(),
        prefix_base64: entry.prefix.as_binary().map(|prefix| Base64(prefix.into())),
        count: entry.count,
    });
    let last = last_entry(request, page).filter(|_| page.has_more);
    KeyPage {
        revision: page.revision,
        items: items.collect(),
        prefixes: request.rollup.is_some().then(|| prefixes.collect()),
        next: last.map(to_cursor),
        count: page.count,
    }
}

/// Delete keys by prefix
///
/// Atomically deletes all keys with the prefix. If the prefix matches more keys than one request
/// may delete, nothing is deleted.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/kv", tag = "keys", operation_id = "kv_delete_prefix",
    params(DeleteQuery, WriteHeaders),
    responses(
        (status = 200, description = "The keys were deleted", body = DeletePrefixResponse),
        DeleteErrors
    ),
))]
pub async fn delete(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let params = Parameters::parse(&head.uri, &["prefix"])?;
    let prefix = match params.get("prefix") {
        None | Some("") => {
            return Err(invalid_parameter(
                "prefix: missing or empty. Specify the prefix of the keys to delete",
            ));
        }
        Some(prefix) => path::validate_bound("prefix", prefix.to_owned())?,
    };
    let too_large = |keys_max: u64| {
        let detail = format!(
            "prefix: {prefix:?} matches more than {keys_max} keys. Delete them in pages, as \
             `hearth kv delete --prefix PREFIX --paged` does"
        );
        Problem::new(Code::PrefixTooLarge, detail)
    };
    let mut options = WriteOptions::new(&head)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let keys = view.count_prefix(&prefix);
    let is_retry = (options.idempotency_key.as_ref())
        .is_some_and(|key| view.has_cached_reply(caller.principal_name(), key));
    if keys > PREFIX_KEYS_MAX && !is_retry {
        let headers = data_headers(store, view.revision());
        return Err(too_large(PREFIX_KEYS_MAX as u64).with_headers(headers));
    }
    drop(view);
    caller.pace(Cost(keys)).await?;
    let (written, headers) =
        options.write(&caller, &Op::DeletePrefix { prefix: Key::from(&prefix) }).await?;
    match written.reply {
        Reply::PrefixDeleted { keys } => {
            let body = Json(DeletePrefixResponse { deleted: keys, revision: written.revision });
            Ok((headers, body).into_response())
        }
        Reply::PrefixTooLarge { keys_max } => Err(too_large(keys_max).with_headers(headers)),
        _ => Err(Problem::unexpected_response()),
    }
}
