//! `/v1/sessions`: client sessions. Keys and locks attached to a session are removed when it closes
//! or expires.

use std::time::Duration;

use axum::Json;
use axum::http::header::LOCATION;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearthdb_api::encoding::Base64;
#[cfg(test)]
use hearthdb_api::schema::TimeToLive;
use hearthdb_api::sessions::{AttachedKey, OpenedSession, SessionInfo, SessionPage};
use hearthdb_model::limits::SESSION_NAME_BYTES_MAX;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter, reject_query};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Op, SESSION_TTL_MS};
use hearthdb_state::command::principal::Principal;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::policy::Action;

use crate::api::list::key_json_bytes;
use crate::extract::RequestHead;
use crate::extract::session::{not_found, parse_id};
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::write::WriteOptions;
use crate::openapi::errors;
use crate::response::{data_headers, json_string_bytes, take_page};

const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum and default number of sessions per page.
const LIMIT_MAX: u64 = 1000;
const LIMIT_DEFAULT: u64 = 100;
/// Skipping this many sessions costs about as much as one write.
const SESSIONS_PER_COST: u64 = 64;
/// Maximum number of keys in the details of a session.
const LISTED_KEYS_MAX: usize = 100;
/// Upper bound on the JSON size of an attached key, without its name.
const ATTACHED_KEY_JSON_BYTES: usize = 16;

errors!(OpenErrors: InvalidParameter, InvalidHeader, LockLost, IdempotencyKeyReused,
    IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown, StorageFull);
errors!(ListErrors: InvalidParameter, Overloaded, NoLeader);
errors!(GetErrors: InvalidParameter, SessionNotFound, Overloaded, NoLeader);
errors!(CloseErrors: InvalidParameter, InvalidHeader, SessionNotFound, LockLost,
    IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown);

/// Query parameters for opening a session.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct OpenQuery {
    /// Session TTL, such as `30s`, from 1 second to 1 day. The session expires if it is not renewed
    /// for this long. Defaults to 10 seconds.
    #[param(inline, value_type = Option<TimeToLive>)]
    ttl: Option<String>,
    /// A human-readable name for the session, up to 256 bytes.
    #[param(max_length = 256)]
    name: Option<String>,
}

/// Query parameters for listing sessions.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// The session ID after which to start: the `next` value of the previous page.
    after: Option<u64>,
    /// Maximum number of sessions to return.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
}

/// Query parameters for getting a session.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct GetQuery {
    /// Whether to return `expires_in_ms` and `attached_keys`. Requires read access to those keys.
    #[param(default = false)]
    details: Option<bool>,
}

/// Returns the first keys attached to a session, without its lock entries.
fn listed_keys(view: &State, id: u64) -> impl Iterator<Item = Key> {
    view.attached_keys(id).map(Key::from).filter(|key| !key.is_internal()).take(LISTED_KEYS_MAX)
}

fn session_info<'a>(
    view: &'a State,
    session: &hearthdb_state::state::sessions::Session<'a>,
) -> SessionInfo<'a> {
    let locks: Vec<_> = view.locks_of_session(session.id).map(Into::into).collect();
    let keys = view.attached_key_count(session.id) - locks.len();
    let name = String::from_utf8_lossy(session.metadata);
    SessionInfo {
        id: session.id,
        ttl_ms: session.ttl_ms,
        name,
        owner: session.owner.into(),
        keys,
        locks,
        expires_in_ms: None,
        attached_keys: None,
    }
}

/// Returns an upper bound on the JSON size.
fn session_size_bytes(session: &SessionInfo<'_>) -> usize {
    let texts = [&*session.name, &*session.owner]
        .into_iter()
        .chain(session.locks.iter().map(|lock| &**lock));
    200 + texts.map(|text| json_string_bytes(text) + 64).sum::<usize>()
}

/// Returns a page of the sessions that `principal` may see, and its size in bytes.
fn build_page<'a>(
    view: &'a State,
    principal: &Principal,
    after: u64,
    limit: usize,
) -> (SessionPage<'a>, usize) {
    let visible =
        view.sessions_after(after).filter(|it| view.may_use_session(principal, Action::Read, it));
    let mut sessions = visible.map(|session| session_info(view, &session));
    let (items, bytes) = take_page(&mut sessions, limit, session_size_bytes);
    let next = sessions.next().and_then(|_| items.last()).map(|last| last.id);
    (SessionPage { revision: view.revision(), items, next }, bytes)
}

/// Open a session
///
/// A session stays alive as long as it is renewed within its TTL. When it closes or expires, keys
/// written with `?session=` are deleted, and its locks and queue entries are released. A leader
/// change or a stalled leader disk never shortens the TTL.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/sessions", tag = "sessions", operation_id = "session_open",
    params(OpenQuery, WriteHeaders),
    responses(
        (status = 201, description = "The session was opened", body = OpenedSession,
            headers(("location" = String, description = "The path of the session"))),
        OpenErrors,
    ),
))]
pub async fn open(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let query = Parameters::parse(&head.uri, &["ttl", "name"])?;
    let ttl = query.duration("ttl")?.unwrap_or(TTL_DEFAULT);
    let ttl_ms = u64::try_from(ttl.as_millis()).ok().filter(|ms| SESSION_TTL_MS.contains(ms));
    let ttl_ms = ttl_ms.ok_or_else(|| invalid_parameter("ttl: must be between 1s and 1d"))?;
    let name = query.get("name").unwrap_or_default().to_owned();
    if name.len() > SESSION_NAME_BYTES_MAX {
        return Err(invalid_parameter(format!(
            "name: {} bytes; the limit is {SESSION_NAME_BYTES_MAX}",
            name.len()
        )));
    }
    let op = Op::OpenSession { id: None, ttl_ms, metadata: name.into() };
    let (written, mut headers) = WriteOptions::new(&head)?.write(&caller, &op).await?;
    let id = written.revision;
    if let Ok(path) = HeaderValue::try_from(format!("/v1/sessions/{id}")) {
        headers.insert(LOCATION, path);
    }
    Ok((StatusCode::CREATED, headers, Json(OpenedSession { session: id, ttl_ms })).into_response())
}

/// List sessions
///
/// Lists sessions in ID order. A principal sees its own sessions, and those whose keys and locks it
/// may read.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/sessions", tag = "sessions", operation_id = "session_list",
    params(ListQuery),
    responses(
        (status = 200, description = "A page of sessions", body = SessionPage<'static>),
        ListErrors
    ),
))]
pub async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let query = Parameters::parse(&uri, &["after", "limit"])?;
    let after = query.number("after", 0, u64::MAX)?.unwrap_or(0);
    let limit = query.limit(LIMIT_DEFAULT, LIMIT_MAX)?;
    let store = caller.store().await?;
    if !store.policy().allowed(&*caller.check()?, Action::Read, Some(&KeyRange::all())) {
        // The page may have to skip the sessions of all other principals.
        let cost = Cost(
            usize::try_from(store.unchecked_view()?.session_count() / SESSIONS_PER_COST)
                .unwrap_or(usize::MAX),
        );
        caller.pace(cost).await?;
    }
    let view = caller.linearizable_view().await?;
    let principal = caller.check()?;
    let (view, reservation) =
        caller.reserve_response(view, |view| build_page(view, &principal, after, limit).1).await?;
    let response = reservation.into_response(&build_page(&view, &principal, after, limit).0)?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Get a session
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/sessions/{id}", tag = "sessions", operation_id = "session_get",
    params(("id" = u64, Path, description = "The session ID"), GetQuery),
    responses((status = 200, description = "The session", body = SessionInfo<'static>), GetErrors),
))]
pub async fn get(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let has_details = Parameters::parse(&uri, &["details"])?.flag("details")?;
    let id = path_session_id(&uri)?;
    let store = caller.store().await?;
    // Ask the leader first, so that no view is held during the wait.
    let time_left = if has_details { store.session_time_left(id).await? } else { None };
    let view = caller.linearizable_view().await?;
    let size_bytes = |view: &State| {
        let Ok(Some(session)) = caller.session(view, Action::Read, id) else { return 0 };
        let keys = listed_keys(view, id).take_while(|_| has_details);
        session_size_bytes(&session_info(view, &session))
            + keys.map(|key| ATTACHED_KEY_JSON_BYTES + key_json_bytes(&key)).sum::<usize>()
    };
    let (view, reservation) = caller.reserve_response(view, size_bytes).await?;
    let session = caller.session(&view, Action::Read, id)?.ok_or_else(|| not_found(id))?;
    let listed = Vec::from_iter(listed_keys(&view, id).take_while(|_| has_details));
    let mut info = session_info(&view, &session);
    if has_details {
        let time_left = time_left.ok_or_else(|| not_found(id))?;
        info.expires_in_ms = Some(u64::try_from(time_left.as_millis()).unwrap_or(u64::MAX));
        let mut keys = Vec::new();
        for key in &listed {
            caller.authorize(Action::Read, "details", &KeyRange::single(key))?;
            keys.push(AttachedKey {
                key: key.to_string_lossy(),
                key_base64: key.as_binary().map(|key| Base64(key.into())),
            });
        }
        info.attached_keys = Some(keys);
    }
    let response = reservation.into_response(&info)?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Renew a session
///
/// Extends the session to its full TTL, counted from the moment the request was sent. Renewals are
/// cheap because they write nothing to the log.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/sessions/{id}/keepalive", tag = "sessions",
    operation_id = "session_keepalive",
    params(("id" = u64, Path, description = "The session ID")),
    responses((status = 204, description = "The session was renewed"), GetErrors),
))]
pub(crate) async fn keepalive(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let id = path_session_id(&uri)?;
    let store = caller.store().await?;
    // An etcd client may have chosen the ID of an ended session for its lease. That lease must not
    // look like the session to its former holder.
    let created_revision = caller
        .session(&*caller.renewal_view().await?, Action::Write, id)?
        .map(|it| it.created_revision);
    if created_revision.is_none_or(|revision| id < revision) {
        return Err(not_found(id));
    }
    match store.renew_session(id).await? {
        true => Ok((StatusCode::NO_CONTENT, data_headers(store, store.revision())).into_response()),
        false => Err(not_found(id)),
    }
}

/// Close a session
///
/// Atomically deletes the session's keys and releases its locks.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/sessions/{id}", tag = "sessions", operation_id = "session_end",
    params(("id" = u64, Path, description = "The session ID"), WriteHeaders),
    responses((status = 204, description = "The session was closed"), CloseErrors),
))]
pub(crate) async fn end(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    reject_query(&head.uri)?;
    let id = path_session_id(&head.uri)?;
    let store = caller.store().await?;
    let keys = store.unchecked_view()?.attached_key_count(id);
    caller.pace(Cost(keys)).await?;
    let op = Op::end_session(id);
    let (written, headers) = WriteOptions::new(&head)?.write(&caller, &op).await?;
    match written.reply {
        Reply::Deleted { existed: true } => Ok((StatusCode::NO_CONTENT, headers).into_response()),
        Reply::Deleted { existed: false } => Err(not_found(id).with_headers(headers)),
        _ => Err(Problem::unexpected_response()),
    }
}

/// Parses the session ID that follows `/v1/sessions/` in the path.
fn path_session_id(uri: &Uri) -> Result<u64, Problem> {
    let text = uri.path().split('/').nth(3).unwrap_or_default();
    parse_id("id", text)
}
