//! `/v1/kv?prefix=`: paginated listing and deletion of keys by prefix.

use axum::Json;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use hearth_api::encoding::Base64;
use hearth_api::headers::HEARTH_REVISION;
use hearth_api::kv::{DeletePrefixResponse, KeyItem, KeyPage, PAGE_KEYS_MAX};
use hearth_raft::{INTERNAL_KEY_PREFIX, Op, PREFIX_KEYS_MAX, Record, Reply};
use utoipa::IntoParams;

use crate::http::app::pacer::Cost;
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::caller::Caller;
use crate::http::request::consistency::{Consistency, ReadQuery, read_view};
use crate::http::request::parameters::{Parameters, invalid_parameter};
use crate::http::request::write::{WriteHeaders, WriteOptions};
use crate::http::request::{RequestHead, path};
use crate::http::response::{data_headers, json_string_bytes, take_page};

const LIMIT_DEFAULT: u64 = 100;
/// Upper bounds on the JSON size of a page without its items, and of an item without its key, media
/// type and value.
const PAGE_JSON_BYTES: usize = 64;
const ITEM_JSON_BYTES: usize = 200;
/// Maximum number of keys that a prefix delete counts before it is paced.
const UNPACED_COUNT_KEYS_MAX: usize = 2048;

errors!(ListErrors: InvalidParameter, KeyTooLong, Overloaded, NoLeader, RevisionNotReached);
errors!(DeleteErrors: InvalidParameter, InvalidHeader, LockLost, PrefixTooLarge, KeyTooLong,
    IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown);

/// The query parameters of a list request, in addition to [`ReadQuery`].
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(
    dead_code,
    reason = "only documents the parameters, which are parsed separately"
)]
pub(crate) struct ListQuery {
    /// The key prefix, up to 1,024 bytes. If omitted, all keys are listed.
    #[param(max_length = 1024)]
    prefix: Option<String>,
    /// List only the keys after this key, in list order. Pass the previous page's `next`.
    after: Option<String>,
    /// Maximum number of keys to return. A page also ends once it exceeds 4 MiB.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// Whether to include the values.
    #[param(default = false)]
    values: Option<bool>,
    /// Whether to list the keys in descending order.
    #[param(default = false)]
    reverse: Option<bool>,
    /// Minimum revision that the response must reflect. Pass the first page's revision so that no
    /// later page is older, regardless of which node serves it.
    at: Option<u64>,
}

/// The query parameters of a prefix delete.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(
    dead_code,
    reason = "only documents the parameters, which are parsed separately"
)]
pub(crate) struct DeleteQuery {
    /// The prefix of the keys to delete, 1 to 1,024 bytes.
    #[param(min_length = 1, max_length = 1024)]
    prefix: String,
}

/// Returns an upper bound on the page's size as JSON.
fn page_json_bytes(page: &KeyPage<'_>) -> usize {
    let item = |item: &KeyItem<'_>| {
        let texts = json_string_bytes(&*item.key)
            + item.content_type.as_deref().map_or(0, json_string_bytes);
        ITEM_JSON_BYTES + texts + item.value.as_ref().map_or(0, Base64::json_len)
    };
    PAGE_JSON_BYTES
        + page.next.as_deref().map_or(0, json_string_bytes)
        + page.items.iter().map(item).sum::<usize>()
}

/// List keys
///
/// Returns the keys that start with `prefix`, in byte order, starting after `after`. To paginate,
/// pass each page's `next` as `after`. Every key that exists throughout the pagination is returned
/// exactly once.
#[utoipa::path(
    get, path = "/v1/kv", tag = "keys", operation_id = "kv_list",
    params(ListQuery, ReadQuery),
    responses((status = 200, description = "A page of keys", body = KeyPage<'static>), ListErrors),
)]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    const LIST_PARAMETERS: [&str; 6] = ["prefix", "after", "limit", "values", "reverse", "at"];
    let known = [&LIST_PARAMETERS[..], &Consistency::PARAMETERS].concat();
    let params = Parameters::parse(&uri, &known)?;
    let request = PageRequest {
        prefix: path::validate_key(
            "prefix",
            params.get("prefix").unwrap_or_default().to_owned(),
        )?,
        after: params.get("after"),
        limit: usize::try_from(
            params
                .number("limit", 1, PAGE_KEYS_MAX.into())?
                .unwrap_or(LIMIT_DEFAULT),
        )
        .unwrap_or(1),
        values: params.flag("values")?,
        reverse: params.flag("reverse")?,
    };
    let min_revision = params.number("at", 0, u64::MAX)?.unwrap_or(0);
    let store = caller.store().await?;
    let (mut view, mut headers) =
        read_view(&caller, Consistency::from_parameters(&params)?).await?;
    if view.revision() < min_revision {
        drop(view);
        view = caller.view_at_least(min_revision).await?;
    }
    let (view, reservation) = caller
        .reserve_response(view, |view| page_json_bytes(&build_page(view, 0, &request)))
        .await?;
    headers.insert(HEARTH_REVISION, view.revision().into());
    let page = build_page(&view, store.clock_ms(&view), &request);
    Ok((headers, reservation.into_response(&page, Format::Json)?).into_response())
}

/// The validated parameters of a list request.
struct PageRequest<'a> {
    prefix: String,
    after: Option<&'a str>,
    limit: usize,
    values: bool,
    reverse: bool,
}

fn build_page<'a>(
    view: &'a hearth_raft::State,
    clock_ms: u64,
    request: &'a PageRequest<'_>,
) -> KeyPage<'a> {
    /// Sorts after all internal keys. They are skipped by seeking, because there may be millions.
    const INTERNAL_KEYS_END: &str = "\u{0}hearth/\u{10ffff}";
    let prefix = &request.prefix;
    let keys: Box<dyn Iterator<Item = _>> = if request.reverse {
        let keys: Box<dyn Iterator<Item = _>> = match request.after {
            Some(before) => Box::new(view.scan_prefix_before(prefix, before)),
            None => Box::new(view.scan_prefix_reversed(prefix)),
        };
        let rest = view.scan_prefix_before(
            prefix,
            request
                .after
                .unwrap_or(INTERNAL_KEY_PREFIX)
                .min(INTERNAL_KEY_PREFIX),
        );
        Box::new(
            keys.take_while(|(key, _)| key.as_str() > INTERNAL_KEYS_END)
                .chain(rest),
        )
    } else {
        let after = request.after.unwrap_or_default();
        let rest = view.scan_prefix_after(prefix, after.max(INTERNAL_KEYS_END));
        Box::new(
            view.scan_prefix_after(prefix, after)
                .take_while(|(key, _)| key.as_str() < INTERNAL_KEY_PREFIX)
                .chain(rest),
        )
    };
    let mut keys = keys.map(|(key, record)| to_key_item(key, record, clock_ms, request.values));
    let (items, _) = take_page(&mut keys, request.limit, |item| {
        item.key.len()
            + item.content_type.as_deref().map_or(0, str::len)
            + if request.values { item.size } else { 0 }
    });
    let next = keys
        .next()
        .and_then(|_| items.last())
        .map(|last| last.key.clone());
    KeyPage {
        revision: view.revision(),
        items,
        next,
    }
}

fn to_key_item<'a>(key: &'a str, record: &'a Record, clock_ms: u64, values: bool) -> KeyItem<'a> {
    KeyItem {
        key: key.into(),
        revision: record.revision,
        created_revision: record.created_revision,
        size: record.value().len(),
        content_type: Some(&*record.content_type)
            .filter(|stored| !stored.is_empty())
            .map(Into::into),
        expires_in_ms: record.expires_in_ms(clock_ms),
        session: record.session(),
        value: values.then_some(Base64(record.value().into())),
    }
}

/// Delete keys by prefix
///
/// Atomically deletes all keys with the prefix. If the prefix matches more keys than one request
/// may delete, nothing is deleted.
#[utoipa::path(
    delete, path = "/v1/kv", tag = "keys", operation_id = "kv_delete_prefix",
    params(DeleteQuery, WriteHeaders),
    responses(
        (status = 200, description = "The keys were deleted", body = DeletePrefixResponse),
        DeleteErrors
    ),
)]
pub(crate) async fn delete(
    caller: Caller,
    RequestHead {
        uri,
        headers,
        sent_at: sent,
    }: RequestHead,
) -> Result<Response, Problem> {
    let params = Parameters::parse(&uri, &["prefix"])?;
    let prefix = match params.get("prefix") {
        None | Some("") => {
            return Err(invalid_parameter(
                "prefix: missing or empty. Specify the prefix of the keys to delete".to_owned(),
            ));
        }
        Some(prefix) => path::validate_key("prefix", prefix.to_owned())?,
    };
    let too_large = |keys_max: u64| {
        let detail = format!(
            "prefix: {prefix:?} matches more than {keys_max} keys. Delete them in parts, using \
             longer prefixes"
        );
        Problem::new(Code::PrefixTooLarge, detail)
    };
    let mut options = WriteOptions::new(&caller, &headers, sent)?;
    let keys = caller
        .linearizable_view()
        .await?
        .count_prefix(&prefix, UNPACED_COUNT_KEYS_MAX);
    caller.pace(Cost(keys)).await?;
    if keys == UNPACED_COUNT_KEYS_MAX {
        // Rejecting the request here costs one scan on one node, and does not delay the log.
        let store = caller.store().await?;
        let view = caller.view_at_least(0).await?;
        let is_retry = options
            .idempotency_key
            .as_ref()
            .is_some_and(|key| view.has_cached_reply(caller.principal_name(), key));
        if !is_retry && view.count_prefix(&prefix, PREFIX_KEYS_MAX + 1) > PREFIX_KEYS_MAX {
            return Err(too_large(PREFIX_KEYS_MAX as u64)
                .with_headers(data_headers(store, view.revision())));
        }
    }
    let (written, headers) = options
        .write(
            &caller,
            &Op::DeletePrefix {
                prefix: prefix.clone(),
            },
        )
        .await?;
    match written.reply {
        Reply::PrefixDeleted { keys } => {
            let body = Json(DeletePrefixResponse {
                deleted: keys,
                revision: written.revision,
            });
            Ok((headers, body).into_response())
        }
        Reply::PrefixTooLarge { keys_max } => Err(too_large(keys_max).with_headers(headers)),
        _ => Err(Problem::unexpected_response()),
    }
}
