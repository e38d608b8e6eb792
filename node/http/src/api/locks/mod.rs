//! `/v1/locks/{name}` and `/v1/elections/{name}`: distributed locks, semaphores and leader
//! election.
//!
//! An election is a lock whose holder publishes a value. Locks and elections share one namespace
//! and one queue per name: the holder of the lock `jobs` is the leader of the election `jobs`.
//!
//! **Guarantees.** A client holds a lock for as long as its session is alive, which its renewals
//! confirm. A paused process may lose both without noticing. Each holder therefore gets a fencing
//! token, which increases from one holder to the next. A write that carries the token in `If-Fence`
//! is rejected if the lock is no longer held at the moment the write is applied.

mod acquire;
pub(crate) mod elections;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use hearthdb_api::locks::{AcquiredLock, Contender, Lock, LockPage};
#[cfg(test)]
use hearthdb_api::schema::TimeToLive;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter, reject_query};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::{Problem, RequestedWait};
use hearthdb_state::command::op::{LOCK_PERMITS_MAX, Op};
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::locks::LockEntry;

use crate::api::locks::acquire::{AcquireRequest, QueueTicket, acquire, lock_lost};
use crate::extract::session::parse_id;
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::write::WriteOptions;
use crate::extract::{RequestHead, path};
use crate::openapi::errors;
use crate::response::{data_headers, json_string_bytes, take_page};

/// Maximum time that one request may wait for a lock.
const WAIT_MAX: Duration = Duration::from_secs(60 * 60);
/// Maximum and default number of locks per page.
const LIMIT_MAX: u64 = 1000;
const LIMIT_DEFAULT: u64 = 100;

errors!(AcquireErrors: InvalidParameter, InvalidName, InvalidBody, SessionNotFound, SessionFull,
    LockTaken, LockLost, PermitCountMismatch, BodyTooLarge, IdempotencyKeyReused, IdempotencyFull,
    Overloaded, NoLeader, WaitInterrupted, OutcomeUnknown, StorageFull);
errors!(GetErrors: InvalidParameter, InvalidName, Overloaded, NoLeader);
errors!(ReleaseErrors: InvalidParameter, InvalidHeader, InvalidName, LockLost, IdempotencyKeyReused,
    IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown);

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
struct LockPath {
    /// Lock name: 1 to 256 bytes of UTF-8, percent-encoded. Slashes need not be encoded
    #[param(min_length = 1, max_length = 256)]
    name: String,
}

/// Query parameters for acquiring a lock.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct AcquireQuery {
    /// The session that will hold the lock. The lock is released when the session closes or
    /// expires.
    #[param(minimum = 1)]
    session: u64,
    /// Maximum time to wait in the queue, such as `30s`, up to 1 hour. Without it, the request
    /// returns immediately.
    #[param(inline, value_type = Option<TimeToLive>)]
    wait: Option<String>,
    /// Whether to keep the queue position when `wait` elapses, so that the client can repeat the
    /// request.
    #[param(default = false)]
    keep: Option<bool>,
    /// Maximum number of concurrent holders. All contenders must specify the same value.
    #[param(minimum = 1, maximum = 1000, default = 1)]
    permits: Option<u32>,
}

/// Query parameters for releasing a lock.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReleaseQuery {
    /// The session that holds or waits for the lock.
    #[param(minimum = 1)]
    session: u64,
}

/// Query parameters for listing locks.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// Name prefix, up to 256 bytes. By default, all locks are listed.
    #[param(max_length = 256)]
    prefix: Option<String>,
    /// The lock name after which to start: the `next` value of the previous page.
    after: Option<String>,
    /// Maximum number of locks to return.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
}

fn lock_info<'a>(view: &'a State, name: &'a str) -> Lock<'a> {
    let mut lock =
        Lock { name: name.into(), permits: None, holders: Vec::new(), waiting: Vec::new() };
    for LockEntry { token, granted, request, .. } in view.lock_entries(name) {
        lock.permits = Some(request.permits);
        let value = (!request.value.is_empty()).then(|| String::from_utf8_lossy(request.value));
        let contenders = if granted { &mut lock.holders } else { &mut lock.waiting };
        contenders.push(Contender { session: request.session, token, value });
    }
    lock
}

/// Returns an upper bound on the JSON size, including the name repeated as a page's `next`.
fn lock_size_bytes(lock: &Lock<'_>) -> usize {
    let contender =
        |contender: &Contender<'_>| 128 + contender.value.as_deref().map_or(0, json_string_bytes);
    128 + 2 * json_string_bytes(&*lock.name)
        + lock.holders.iter().chain(&lock.waiting).map(contender).sum::<usize>()
}

/// Acquire a lock
///
/// The lock belongs to a session, which must be renewed for as long as the lock is held. The
/// request is idempotent: repeating it for the same session returns the same fencing token.
///
/// Waiters are served in order of arrival. A wait that times out is cancelled, unless `keep=true`.
/// After `wait_interrupted` the session may still get the lock: repeat the request, or release the
/// lock.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/locks/{name}", tag = "locks", operation_id = "lock_take",
    params(LockPath, AcquireQuery, WriteHeaders),
    responses(
        (status = 200, description = "The session holds the lock", body = AcquiredLock),
        AcquireErrors
    ),
))]
pub(crate) async fn put(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let query = Parameters::parse(&head.uri, &["session", "wait", "keep", "permits"])?;
    let permits = query.number("permits", 1, LOCK_PERMITS_MAX.into())?.unwrap_or(1);
    let permits = u32::try_from(permits).unwrap_or(1);
    request_lock(caller, &head, &query, permits, Bytes::new()).await
}

/// Handles a request for a lock or for leadership.
async fn request_lock(
    caller: Caller,
    head: &RequestHead,
    query: &Parameters,
    permits: u32,
    value: Bytes,
) -> Result<Response, Problem> {
    let wait = query.duration("wait")?;
    if wait.is_some_and(|wait| wait.is_zero() || wait > WAIT_MAX) {
        return Err(invalid_parameter("wait: must be between 1ms and 1h"));
    }
    let (name, session, keep) =
        (path::lock(&head.uri)?, parse_session_parameter(query)?, query.flag("keep")?);
    if keep && wait.is_none() {
        return Err(invalid_parameter("keep: requires wait. Add wait=30s, or remove keep"));
    }
    let options = WriteOptions::new(head)?;
    let request = AcquireRequest {
        lock: name.clone(),
        session,
        permits,
        value,
        wait: wait.unwrap_or_default(),
        keep_queue_entry: keep,
    };
    let (node, start) = (Arc::clone(&caller.node), Instant::now());
    let acquired = acquire(caller, options, request).await;
    let waited = RequestedWait(start.elapsed().min(wait.unwrap_or_default()));
    let QueueTicket { token, revision } =
        acquired.map_err(|problem| problem.with_wait_time(waited))?;
    let headers = data_headers(node.store().await?, revision);
    Ok((headers, Extension(waited), Json(AcquiredLock { name, token, session })).into_response())
}

fn parse_session_parameter(query: &Parameters) -> Result<u64, Problem> {
    match query.get("session") {
        Some(id) => parse_id("session", id),
        None => Err(invalid_parameter(
            "session: this parameter is required. Open a session with POST /v1/sessions",
        )),
    }
}

/// Get a lock
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/locks/{name}", tag = "locks", operation_id = "lock_get",
    params(LockPath),
    responses(
        (
            status = 200,
            description = "The holders and waiters. Both lists are empty if the lock is free",
            body = Lock<'static>
        ),
        GetErrors
    ),
))]
pub async fn get(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let name = path::lock(&uri)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let (view, reservation) =
        caller.reserve_response(view, |view| lock_size_bytes(&lock_info(view, &name))).await?;
    let response = reservation.into_response(&lock_info(&view, &name))?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Release a lock
///
/// Releases the lock, or leaves its queue. The session stays open.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/locks/{name}", tag = "locks", operation_id = "lock_leave",
    params(LockPath, ReleaseQuery, WriteHeaders),
    responses(
        (status = 204, description = "The session no longer holds or waits for the lock"),
        ReleaseErrors
    ),
))]
pub async fn delete(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let query = Parameters::parse(&head.uri, &["session"])?;
    let (lock, session) = (path::lock(&head.uri)?, parse_session_parameter(&query)?);
    let op = Op::ReleaseLock { lock, session };
    let (written, headers) = WriteOptions::new(&head)?.write(&caller, &op).await?;
    match written.reply {
        Reply::Deleted { existed: true } => Ok((StatusCode::NO_CONTENT, headers).into_response()),
        Reply::Deleted { existed: false } => Err(lock_lost(session).with_headers(headers)),
        _ => Err(Problem::unexpected_response()),
    }
}

/// List locks
///
/// Lists the locks that are currently held, ordered by name.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/locks", tag = "locks", operation_id = "lock_list",
    params(ListQuery),
    responses((status = 200, description = "A page of locks", body = LockPage<'static>), GetErrors),
))]
pub async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let query = Parameters::parse(&uri, &["prefix", "after", "limit"])?;
    let prefix = query.get("prefix").unwrap_or_default();
    if prefix.len() > hearthdb_model::limits::NAME_BYTES_MAX {
        return Err(invalid_parameter(format!("prefix: {} bytes; the limit is 256", prefix.len())));
    }
    let limit = query.limit(LIMIT_DEFAULT, LIMIT_MAX)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let after = query.get("after");
    let (view, reservation) =
        caller.reserve_response(view, |view| build_page(view, prefix, after, limit).1).await?;
    let response = reservation.into_response(&build_page(&view, prefix, after, limit).0)?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Returns a page of locks, and its size in bytes.
fn build_page<'a>(
    view: &'a State,
    prefix: &'a str,
    after: Option<&str>,
    limit: usize,
) -> (LockPage<'a>, usize) {
    let mut names = view.lock_names(prefix, after);
    let (items, bytes) =
        take_page(names.by_ref().map(|name| lock_info(view, name)), limit, lock_size_bytes);
    let next = names.next().and_then(|_| items.last()).map(|last| last.name.clone());
    (LockPage { revision: view.revision(), items, next }, bytes)
}
