//! `/v1/kv/{key}`: reads, writes and deletes a single key. Keys are UTF-8, and values are arbitrary
//! bytes.

use std::num::NonZeroU64;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use axum::response::Response;
use hearthdb_api::headers::{HEARTH_EXPIRES_IN, HEARTH_SESSION, HEARTH_VERSION};
use hearthdb_api::kv::PutResponse;
#[cfg(test)]
use hearthdb_api::schema::Binary;
#[cfg(test)]
use hearthdb_api::schema::TimeToLive;
use hearthdb_model::limits::{CONTENT_TYPE_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX};
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter, reject_query};
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Expiry, Op};
use hearthdb_state::command::reply::Reply;
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::record::PinnedRecord;

use crate::extract::body::{ReceivedBody, receive};
#[cfg(test)]
use crate::extract::consistency::ReadQuery;
#[cfg(test)]
use crate::extract::consistency::RevisionQuery;
use crate::extract::consistency::read_view;
#[cfg(test)]
use crate::extract::preconditions::ReadConditions;
#[cfg(test)]
use crate::extract::preconditions::WriteConditions;
use crate::extract::preconditions::{PreconditionResult, ReadPreconditions, etag};
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::write::WriteOptions;
use crate::extract::{RequestHead, path, preconditions, session, time};
use crate::openapi::errors;

/// The media type of a value that was written without one.
const CONTENT_TYPE_DEFAULT: &str = "application/octet-stream";
/// Sandboxes a value that is opened in a browser. Otherwise anyone who can write a key could store
/// a page that runs with this node's origin.
const VALUE_POLICY: HeaderValue = HeaderValue::from_static("default-src 'none'; sandbox");
/// Prevents other sites from loading a value as a script, image or stylesheet, which could leak its
/// contents. The CSP and `nosniff` headers alone do not stop Chromium 156 from running a value with
/// a script media type in a `<script>` tag.
const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-resource-policy");
/// Maximum TTL: 100 years.
const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);

errors!(GetErrors: InvalidKey, InvalidParameter, InvalidHeader, KeyNotFound, PreconditionFailed,
    FutureRevision, Compacted, KeyTooLong, Overloaded, NoLeader, ReadFailed);
errors!(PutErrors: InvalidKey, InvalidParameter, InvalidHeader, InvalidBody, PreconditionFailed,
    LockLost, BodyTooLarge, SessionNotFound, SessionFull, KeyTooLong, IdempotencyKeyReused,
    IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown, StorageFull,
    Duplicate);
errors!(DeleteErrors: InvalidKey, InvalidParameter, InvalidHeader, KeyNotFound, PreconditionFailed,
    LockLost, KeyTooLong, IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader,
    OutcomeUnknown);

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct KeyPath {
    /// 1 to 16,384 bytes of UTF-8, percent-encoded in at most 24 KiB. Slashes need not be encoded
    #[param(min_length = 1)]
    key: String,
}

/// The query parameters of a get, in addition to the shared ones.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct GetQuery {
    /// Read the key as it was at this RFC 3339 time: with every change up to a second earlier, and
    /// none later. `Hearth-Revision` names the revision that was read. Needs a linearizable read, and
    /// cannot be combined with `revision`.
    #[param(pattern = "^[0-9-]{10}[Tt][0-9:.]{8,}([Zz]|[+-][0-9:]{5})$")]
    at: Option<String>,
}

/// The query parameters of a put.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PutQuery {
    /// Time until the key expires, from 1 ms to 100 years, such as `30s` or `1h30m`. If omitted,
    /// the key does not expire, and any previous TTL is cleared unless `keep_expiry` is set.
    #[param(inline, value_type = Option<TimeToLive>)]
    ttl: Option<String>,
    /// The session to attach the key to. The key is deleted when the session closes or expires.
    /// Cannot be combined with `ttl`.
    #[param(minimum = 1)]
    session: Option<u64>,
    /// Whether the key keeps its expiry time or session. A missing key is created without either.
    /// Cannot be combined with `ttl` or `session`.
    #[param(default = false)]
    keep_expiry: Option<bool>,
}

/// Read a key
///
/// Returns the value with its stored Content-Type. The ETag is the key's revision.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/kv/{key}", tag = "keys", operation_id = "kv_get",
    params(KeyPath, GetQuery, RevisionQuery, ReadQuery, ReadConditions),
    responses(
        (
            status = 200, description = "The value",
            // Client generators ignore the wildcard.
            content((inline(Binary) = "application/octet-stream"), (serde_json::Value = "*/*")),
            headers(
                ("etag" = String, description = "The key's revision in quotes"),
                ("hearth-version" = u64, description = "Number of writes since the key's creation"),
                (
                    "hearth-expires-in" = String,
                    description = "Time until the key expires, such as `1500ms`. Absent if the \
                        key has no TTL"
                ),
                (
                    "hearth-session" = u64,
                    description = "The session that the key is attached to. Absent if there is \
                        none"
                )
            )
        ),
        (
            status = 304, description = "The key's revision matches If-None-Match",
            headers(
                ("etag" = String, description = "The key's revision in quotes"),
                ("hearth-version" = u64, description = "Number of writes since the key's creation"),
                (
                    "hearth-expires-in" = String,
                    description = "Time until the key expires, such as `1500ms`. Absent if the \
                        key has no TTL"
                ),
                (
                    "hearth-session" = u64,
                    description = "The session that the key is attached to. Absent if there is \
                        none"
                )
            )
        ),
        GetErrors
    ),
))]
pub async fn get(
    caller: Caller,
    RequestHead { uri, headers, .. }: RequestHead,
) -> Result<Response, Problem> {
    let key = path::key(&uri)?;
    let params = Parameters::parse(&uri, &["revision", "at", "consistency", "max_staleness"])?;
    let consistency = Consistency::from_parameters(&params)?;
    let revision = match params.get("at") {
        Some(at) => Some(Box::pin(time::revision_at(&caller, &params, at)).await?),
        None => params.number("revision", 1, u64::MAX)?,
    };
    let conditions = ReadPreconditions::new(&headers)?;
    let store = caller.store().await?;
    // The slow path is boxed, so that it does not enlarge the future of every read.
    let (record, mut headers) = match revision {
        None => {
            let (view, headers) = read_view(&caller, consistency, None).await?;
            (view.pin(&*key), headers)
        }
        Some(revision) => Box::pin(past_record(&caller, consistency, &key, revision)).await?,
    };
    let Some(record) = record else {
        return Err(not_found(&key, headers));
    };
    headers.insert(ETAG, etag(record.revision));
    headers.insert(HEARTH_VERSION, HeaderValue::from(record.version()));
    if let Some(session) = record.session() {
        headers.insert(HEARTH_SESSION, HeaderValue::from(session));
    }
    if let Some(expires_at_ms) = record.expires_at_ms() {
        let expires_in_ms = expires_at_ms.saturating_sub(store.now_ms());
        let text = HeaderValue::try_from(format!("{expires_in_ms}ms"));
        headers
            .insert(HEARTH_EXPIRES_IN, text.unwrap_or_else(|_| HeaderValue::from(expires_in_ms)));
    }
    match conditions.evaluate(Some(record.revision)) {
        PreconditionResult::Passed => {}
        PreconditionResult::NotModified => {
            return Ok(build_response(StatusCode::NOT_MODIFIED, headers, Bytes::new()));
        }
        PreconditionResult::Failed => {
            return Err(precondition_failed(&key, Some(record.revision), headers));
        }
    }
    let content_type = match record.content_type() {
        "" => CONTENT_TYPE_DEFAULT,
        stored => stored,
    };
    // Unlike `from_str`, this accepts text beyond ASCII, which the store itself does not refuse.
    let content_type = HeaderValue::from_bytes(content_type.as_bytes())
        .unwrap_or_else(|_| HeaderValue::from_static(CONTENT_TYPE_DEFAULT));
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, VALUE_POLICY);
    headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, HeaderValue::from_static("same-origin"));
    Ok(build_response(StatusCode::OK, headers, caller.value(&record).await?))
}

/// Returns the record that `key` had at `revision`, and the response headers.
async fn past_record(
    caller: &Caller,
    consistency: Consistency,
    key: &str,
    revision: u64,
) -> Result<(Option<PinnedRecord>, HeaderMap), Problem> {
    let store = caller.store().await?;
    let _permit = caller.admit(Work::Scan).await?;
    let (view, headers) = read_view(caller, consistency, Some(revision)).await?;
    let read = async |revision| {
        let request =
            RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::single(key)) };
        let mut page = store.range(view.clone(), request).await?;
        Ok::<_, Problem>(page.records.pop().map(|(_, record)| record))
    };
    // The history of a key ends with a put that may precede the oldest revision.
    let oldest = view.compacted_revision();
    if revision < oldest
        && let Some(record) = read(oldest).await?.filter(|record| record.revision <= revision)
    {
        return Ok((Some(record), headers));
    }
    Ok((read(revision).await?, headers))
}

/// Write a key
///
/// The request body is the value: up to 1.5 MiB of arbitrary bytes. Its Content-Type is stored
/// with it.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/kv/{key}", tag = "keys", operation_id = "kv_put",
    params(KeyPath, PutQuery, WriteConditions, WriteHeaders),
    request_body(
        content = inline(Binary), content_type = "application/octet-stream",
        description = "The value, with any Content-Type of up to 256 bytes"
    ),
    responses(
        (
            status = 200, description = "The key was overwritten", body = PutResponse,
            headers(("etag" = String, description = "The key's revision in quotes"))
        ),
        (
            status = 201, description = "The key was created", body = PutResponse,
            headers(("etag" = String, description = "The key's revision in quotes"))
        ),
        PutErrors
    ),
))]
pub(crate) async fn put(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let key = path::key(&head.uri)?;
    let expiry = parse_put_query(&head.uri)?;
    let only_if = preconditions::write_preconditions(&head.headers)?;
    let content_type = parse_content_type(&head.headers)?;
    let ReceivedBody { bytes: value, reservation } =
        receive(&caller, "value", &head.headers, body, VALUE_BYTES_MAX).await?;

    let op = Op::Put { key: Key::from(&*key), value, content_type, expiry, only_if };
    let (written, headers) = WriteOptions::new(&head)?.write(&caller, &op).await?;
    drop(reservation);
    match written.reply {
        Reply::Written { created } => {
            put_response(key.into_owned(), written.revision, created, headers)
        }
        Reply::PreconditionFailed { current } => Err(precondition_failed(&key, current, headers)),
        Reply::SessionFailed(rejection) => {
            let id = if let Expiry::Session(id) = expiry { id } else { 0 };
            Err(session::rejection_problem(id, rejection).with_headers(headers))
        }
        _ => Err(Problem::unexpected_response()),
    }
}

/// Parses the query of a put, of which at most one parameter may be set.
fn parse_put_query(uri: &Uri) -> Result<Expiry, Problem> {
    let params = Parameters::parse(uri, &["ttl", "session", "keep_expiry"])?;
    let ttl_ms = params.duration("ttl")?.map(validate_ttl).transpose()?;
    let session_id =
        params.get("session").map(|id| session::parse_id("session", id)).transpose()?;
    if session_id.is_some() && ttl_ms.is_some() {
        return Err(invalid_parameter(
            "session: cannot be combined with ttl, because the key expires with its session",
        ));
    }
    let keeps_expiry = params.flag("keep_expiry")?;
    if keeps_expiry && (session_id.is_some() || ttl_ms.is_some()) {
        return Err(invalid_parameter(
            "keep_expiry: cannot be combined with ttl or session. Remove one",
        ));
    }
    Ok(if keeps_expiry { Expiry::Keep } else { Expiry::new(session_id, ttl_ms) })
}

fn put_response(
    key: String,
    revision: u64,
    created: bool,
    mut headers: HeaderMap,
) -> Result<Response, Problem> {
    headers.insert(ETAG, etag(revision));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let body = PutResponse { key, revision, created };
    let body = serde_json::to_vec(&body).map_err(|error| Problem::serialization_failed(&error))?;
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(build_response(status, headers, body.into()))
}

/// Delete a key
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/kv/{key}", tag = "keys", operation_id = "kv_delete",
    params(KeyPath, WriteConditions, WriteHeaders),
    responses((status = 204, description = "The key was deleted"), DeleteErrors),
))]
pub async fn delete(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let key = path::key(&head.uri)?;
    reject_query(&head.uri)?;
    let only_if = preconditions::write_preconditions(&head.headers)?;
    let op = Op::Delete { key: Key::from(&*key), only_if };
    let (written, headers) = WriteOptions::new(&head)?.write(&caller, &op).await?;
    match written.reply {
        Reply::Deleted { existed: true } => {
            Ok(build_response(StatusCode::NO_CONTENT, headers, Bytes::new()))
        }
        Reply::Deleted { existed: false } => Err(not_found(&key, headers)),
        Reply::PreconditionFailed { current } => Err(precondition_failed(&key, current, headers)),
        _ => Err(Problem::unexpected_response()),
    }
}

/// Builds a response that takes ownership of `headers`. axum would copy them into a new map.
fn build_response(status: StatusCode, headers: HeaderMap, body: Bytes) -> Response {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

/// Validates the range of a TTL and converts it to milliseconds.
pub(crate) fn validate_ttl(ttl: Duration) -> Result<NonZeroU64, Problem> {
    let ms = u64::try_from(ttl.as_millis()).ok().filter(|_| ttl <= TTL_MAX);
    ms.and_then(NonZeroU64::new)
        .ok_or_else(|| invalid_parameter("ttl: must be between 1ms and 100 years"))
}

fn not_found(key: &str, headers: HeaderMap) -> Problem {
    Problem::new(Code::KeyNotFound, format!("key: {key:?} does not exist")).with_headers(headers)
}

fn precondition_failed(key: &str, current: Option<u64>, mut headers: HeaderMap) -> Problem {
    let detail = match current {
        Some(revision) => {
            headers.insert(ETAG, etag(revision));
            format!("key: {key:?} has revision {revision}")
        }
        None => format!("key: {key:?} does not exist"),
    };
    Problem::new(Code::PreconditionFailed, detail).with_headers(headers)
}

fn parse_content_type(headers: &HeaderMap) -> Result<String, Problem> {
    let Some(header) = headers.get(CONTENT_TYPE) else {
        return Ok(String::new());
    };
    let text = header.to_str().map_err(|_| "not visible ASCII").and_then(validate_content_type);
    text.map_err(|reason| Problem::new(Code::InvalidHeader, format!("Content-Type: {reason}")))
}

/// Validates that a media type is a legal header value of at most [`CONTENT_TYPE_BYTES_MAX`] bytes.
pub(crate) fn validate_content_type(text: &str) -> Result<String, &'static str> {
    const { assert!(CONTENT_TYPE_BYTES_MAX == 256) };
    if text.len() > CONTENT_TYPE_BYTES_MAX {
        return Err("longer than 256 bytes");
    }
    if !text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        return Err("not visible ASCII");
    }
    Ok(text.to_owned())
}
