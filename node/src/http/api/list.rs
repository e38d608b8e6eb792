//! `/v1/kv?prefix=`: keys by prefix, page by page, and the removal of all of them.

use axum::Json;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use hearth_raft::{OWN_KEYS, Op, PREFIX_KEYS_MAX, Record, Reply};
use serde::Serialize;
use utoipa::{IntoParams, ToSchema};

use crate::http::answer::{Base64, HEARTH_REVISION, data_headers, json_string_bytes, take_page};
use crate::http::app::pacer::Cost;
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::caller::Caller;
use crate::http::request::consistency::{Consistency, ReadQuery, view};
use crate::http::request::parameters::{Parameters, invalid};
use crate::http::request::write::{WriteHeaders, WriteOptions};
use crate::http::request::{RequestHead, path};

/// Keys of one page, and how many there are when nothing is said.
const LIMIT_MAX: u64 = 1000;
const LIMIT_DEFAULT: u64 = 100;
/// Bytes of a page as JSON without its items, and of an item without its key, type and value.
const PAGE_JSON_BYTES: usize = 64;
const ITEM_JSON_BYTES: usize = 200;
/// Maximum number of keys that a prefix delete counts before its turn.
const COUNTED_BEFORE_PACING: usize = 2048;

errors!(ListErrors: InvalidParameter, KeyTooLong, Overloaded, NoLeader, RevisionNotReached);
errors!(DeleteErrors: InvalidParameter, InvalidHeader, LockLost, PrefixTooLarge, KeyTooLong, IdempotencyKeyReused,
    IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown);

/// The query of a list, beside [`ReadQuery`].
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct ListQuery {
    /// What the keys begin with, up to 1,024 bytes; without it, all keys.
    #[param(max_length = 1024)]
    prefix: Option<String>,
    /// Only keys behind this one, in the order of the list: `next` of the page before.
    after: Option<String>,
    /// How many keys at most; a page also ends behind 4 MiB.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// Whether to give the values too.
    #[param(default = false)]
    values: Option<bool>,
    /// Whether to go from the last key to the first.
    #[param(default = false)]
    reverse: Option<bool>,
    /// A revision that the answer reflects at least: with the first page's, no later page is older,
    /// whichever node answers.
    at: Option<u64>,
}

/// The query of a removal.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct DeleteQuery {
    /// What the keys begin with that are removed, 1 to 1,024 bytes.
    #[param(min_length = 1, max_length = 1024)]
    prefix: String,
}

/// A page of keys.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Page<'a> {
    /// The store's revision that all of the page reflects.
    revision: u64,
    items: Vec<Item<'a>>,
    /// What to give as `after` for the next page; none behind the last key.
    next: Option<&'a str>,
}

/// A key of a page.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Item<'a> {
    key: &'a str,
    /// Of its last write; its ETag.
    #[schema(minimum = 1)]
    revision: u64,
    /// Of the write that created it.
    #[schema(minimum = 1)]
    created_revision: u64,
    /// Bytes of the value.
    size: usize,
    /// As it was put; null when it was put without one.
    content_type: Option<&'a str>,
    /// Until the key goes away by itself; null when it stays.
    expires_in_ms: Option<u64>,
    /// The session with which it goes away; absent when it is in none.
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<u64>,
    /// Base64; only with `values=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value: Option<Base64<&'a [u8]>>,
}

impl Page<'_> {
    /// Returns an upper bound of its size as JSON.
    fn json_bytes(&self) -> usize {
        let item = |item: &Item<'_>| {
            let texts = json_string_bytes(item.key) + item.content_type.map_or(0, json_string_bytes);
            ITEM_JSON_BYTES + texts + item.value.as_ref().map_or(0, Base64::json_bytes)
        };
        PAGE_JSON_BYTES + self.next.map_or(0, json_string_bytes) + self.items.iter().map(item).sum::<usize>()
    }
}

/// What a removal did.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct PrefixDeleted {
    /// How many keys were removed.
    deleted: u64,
    /// The store's revision behind it.
    #[schema(minimum = 1)]
    revision: u64,
}

/// List keys
///
/// The keys that begin with `prefix`, in byte order, and behind `after` in that order. A walk gives each
/// page's `next` as `after`: it sees every key that is there all the time exactly once.
#[utoipa::path(
    get, path = "/v1/kv", tag = "keys", operation_id = "kv_list",
    params(ListQuery, ReadQuery),
    responses((status = 200, description = "A page of keys", body = Page<'static>), ListErrors),
)]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    const OWN: [&str; 6] = ["prefix", "after", "limit", "values", "reverse", "at"];
    let known = [&OWN[..], &Consistency::PARAMETERS].concat();
    let given = Parameters::of(&uri, &known)?;
    let wanted = Wanted {
        prefix: path::not_too_long("prefix", given.get("prefix").unwrap_or_default().to_owned())?,
        after: given.get("after"),
        limit: usize::try_from(given.number("limit", 1, LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT)).unwrap_or(1),
        values: given.flag("values")?,
        reverse: given.flag("reverse")?,
    };
    let at = given.number("at", 0, u64::MAX)?.unwrap_or(0);
    let store = caller.store().await?;
    let (mut view, mut headers) = view(&caller, Consistency::of(&given)?).await?;
    if view.revision() < at {
        drop(view);
        view = caller.view_from(at).await?;
    }
    let (view, reservation) =
        caller.reserve_response(view, |view| page(view, 0, &wanted).json_bytes()).await?;
    headers.insert(HEARTH_REVISION, view.revision().into());
    let page = page(&view, store.clock_ms(&view), &wanted);
    Ok((headers, reservation.into_response(&page, Format::Json)?).into_response())
}

/// What a page is to have.
struct Wanted<'a> {
    prefix: String,
    after: Option<&'a str>,
    limit: usize,
    values: bool,
    reverse: bool,
}

fn page<'a>(view: &'a hearth_raft::State, clock_ms: u64, wanted: &'a Wanted<'_>) -> Page<'a> {
    /// Sorts after all internal keys. They are skipped by seeking, because there may be millions.
    const OWN_KEYS_END: &str = "\u{0}hearth/\u{10ffff}";
    let prefix = &wanted.prefix;
    let keys: Box<dyn Iterator<Item = _>> = if wanted.reverse {
        let keys: Box<dyn Iterator<Item = _>> = match wanted.after {
            Some(before) => Box::new(view.with_prefix_before(prefix, before)),
            None => Box::new(view.with_prefix_reversed(prefix)),
        };
        let rest = view.with_prefix_before(prefix, wanted.after.unwrap_or(OWN_KEYS).min(OWN_KEYS));
        Box::new(keys.take_while(|(key, _)| key.as_str() > OWN_KEYS_END).chain(rest))
    } else {
        let after = wanted.after.unwrap_or_default();
        let rest = view.with_prefix_after(prefix, after.max(OWN_KEYS_END));
        Box::new(
            view.with_prefix_after(prefix, after).take_while(|(key, _)| key.as_str() < OWN_KEYS).chain(rest),
        )
    };
    let mut keys = keys.map(|(key, record)| item(key, record, clock_ms, wanted.values));
    let (items, _) = take_page(&mut keys, wanted.limit, |item| {
        item.key.len() + item.content_type.map_or(0, str::len) + if wanted.values { item.size } else { 0 }
    });
    let next = keys.next().and_then(|_| items.last()).map(|last| last.key);
    Page { revision: view.revision(), items, next }
}

fn item<'a>(key: &'a str, record: &'a Record, clock_ms: u64, values: bool) -> Item<'a> {
    Item {
        key,
        revision: record.revision,
        created_revision: record.created_revision,
        size: record.value().len(),
        content_type: Some(&*record.content_type).filter(|given| !given.is_empty()),
        expires_in_ms: record.expires_in_ms(clock_ms),
        session: record.session(),
        value: values.then_some(Base64(record.value())),
    }
}

/// Delete keys by prefix
///
/// All of them at once, or none when there are more than one command may remove.
#[utoipa::path(
    delete, path = "/v1/kv", tag = "keys", operation_id = "kv_delete_prefix",
    params(DeleteQuery, WriteHeaders),
    responses((status = 200, description = "They are gone", body = PrefixDeleted), DeleteErrors),
)]
pub(crate) async fn delete(
    caller: Caller,
    RequestHead { uri, headers, sent }: RequestHead,
) -> Result<Response, Problem> {
    let given = Parameters::of(&uri, &["prefix"])?;
    let prefix = match given.get("prefix") {
        None | Some("") => return Err(invalid("prefix: missing; it says what is deleted".to_owned())),
        Some(prefix) => path::not_too_long("prefix", prefix.to_owned())?,
    };
    let too_large = |keys_max: u64| {
        let detail = format!("prefix: {prefix:?} has more than {keys_max} keys; delete longer prefixes");
        Problem::new(Code::PrefixTooLarge, detail)
    };
    let mut options = WriteOptions::new(&caller, &headers, sent)?;
    let keys = caller.linearizable_view().await?.count_prefix(&prefix, COUNTED_BEFORE_PACING);
    caller.pace(Cost(keys)).await?;
    if keys == COUNTED_BEFORE_PACING {
        // Rejected here, the request costs one node one scan and does not delay the log.
        let store = caller.store().await?;
        let view = caller.view_from(0).await?;
        let is_retry = options.key.as_ref().is_some_and(|key| view.has_cached_reply(caller.name(), key));
        if !is_retry && view.count_prefix(&prefix, PREFIX_KEYS_MAX + 1) > PREFIX_KEYS_MAX {
            return Err(too_large(PREFIX_KEYS_MAX as u64).with_headers(data_headers(store, view.revision())));
        }
    }
    let (written, headers) = options.write(&caller, &Op::DeletePrefix { prefix: prefix.clone() }).await?;
    match written.reply {
        Reply::PrefixDeleted { keys } => {
            let body = Json(PrefixDeleted { deleted: keys, revision: written.revision });
            Ok((headers, body).into_response())
        }
        Reply::PrefixTooLarge { keys_max } => Err(too_large(keys_max).with_headers(headers)),
        _ => Err(Problem::unexpected()),
    }
}
