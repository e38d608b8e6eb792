//! `/v1/locks/{name}` and `/v1/elections/{name}`: who may do something that only one, or so many, may do at a time.
//!
//! An election is a lock whose holder says something. Both are the same places under the same names: whoever holds the lock
//! `jobs` leads the election `jobs`.
//!
//! **What a holder may rely on.** It holds a lock as long as its session lives, and knows that from its renewals. A process
//! that was stopped may find that it has lost both. So each holder has a token, a number that grows from one to the next, and
//! what it writes can name it in `If-Fence`: then it is refused when the lock has moved on, in the moment in which it would be
//! applied.

mod acquire;
pub(crate) mod elections;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use hearth_raft::{LOCK_PERMITS_MAX, LockEntry, Op, Reply, State};
use serde::Serialize;
use utoipa::{IntoParams, ToSchema};

use crate::http::answer::{Waited, data_headers, json_string_bytes, take_page};
use crate::http::api::kv::TimeToLive;
use crate::http::api::locks::acquire::{AcquireRequest, Ticket, acquire, lost};
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::{Parameters, invalid, no_query};
use crate::http::request::session::parse_id;
use crate::http::request::write::{WriteHeaders, WriteOptions};
use crate::http::request::{RequestHead, path};

/// The longest wait for a lock in one request.
const WAIT_MAX: Duration = Duration::from_secs(60 * 60);
/// Locks of one page, and how many there are when nothing is said.
const LIMIT_MAX: u64 = 1000;
const LIMIT_DEFAULT: u64 = 100;

errors!(TakeErrors: InvalidParameter, InvalidName, InvalidBody, SessionNotFound, SessionFull, LockTaken, LockLost, OtherPermits,
    BodyTooLarge, IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader, WaitInterrupted, OutcomeUnknown, StorageFull);
errors!(GetErrors: InvalidParameter, InvalidName, Overloaded, NoLeader);
errors!(LeaveErrors: InvalidParameter, InvalidHeader, InvalidName, LockLost, IdempotencyKeyReused, IdempotencyFull, Overloaded,
    NoLeader, OutcomeUnknown);

/// The query of who wants a lock.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct TakeQuery {
    /// The session that is to hold it, with which it is given up.
    #[param(minimum = 1)]
    session: u64,
    /// Like `30s`, up to 1 hour: waits for it so long, behind all who came before. Without it, the answer comes at once.
    #[param(inline, value_type = Option<TimeToLive>)]
    wait: Option<String>,
    /// Whether the place among those who wait is kept when that time is over: for who asks again.
    #[param(default = false)]
    keep: Option<bool>,
    /// How many may hold the lock at once; all who want it say the same.
    #[param(minimum = 1, maximum = 1000, default = 1)]
    permits: Option<u32>,
}

/// The query of who gives up a lock.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct LeaveQuery {
    /// The session that holds it, or waits for it.
    #[param(minimum = 1)]
    session: u64,
}

/// The query of a list.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct ListQuery {
    /// What the names begin with, up to 256 bytes; without it, all.
    #[param(max_length = 256)]
    prefix: Option<String>,
    /// Only locks behind this one, in the order of the list: `next` of the page before.
    after: Option<String>,
    /// How many at most.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
}

/// A lock that is held.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Held {
    name: String,
    /// Grows from holder to holder. For `If-Fence: name/token`.
    #[schema(minimum = 1)]
    token: u64,
    session: u64,
}

/// Who holds a lock, or waits for it.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Party<'a> {
    session: u64,
    /// What it holds the lock by, now or later.
    token: u64,
    /// What it announces, if it wants to lead.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
}

/// A lock.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Lock<'a> {
    name: &'a str,
    /// How many may hold it at once; null when nobody wants it.
    permits: Option<u32>,
    /// Who holds it.
    holders: Vec<Party<'a>>,
    /// Who waits for it, the next one first.
    waiting: Vec<Party<'a>>,
}

/// A page of locks.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Locks<'a> {
    /// The store's revision that the page reflects.
    revision: u64,
    items: Vec<Lock<'a>>,
    /// What to give as `after` for the next page; none behind the last lock.
    next: Option<&'a str>,
}

impl<'a> Lock<'a> {
    fn of(view: &'a State, name: &'a str) -> Self {
        let mut lock = Self { name, permits: None, holders: Vec::new(), waiting: Vec::new() };
        for LockEntry { token, granted, request, .. } in view.lock_entries(name) {
            lock.permits = Some(request.permits);
            let value = (!request.value.is_empty()).then(|| String::from_utf8_lossy(request.value));
            let parties = if granted { &mut lock.holders } else { &mut lock.waiting };
            parties.push(Party { session: request.session, token, value });
        }
        lock
    }

    /// Returns an upper bound of its size as JSON, including its name as the `next` of a page.
    fn size_bytes(&self) -> usize {
        let party = |party: &Party<'_>| 128 + party.value.as_deref().map_or(0, json_string_bytes);
        128 + 2 * json_string_bytes(self.name)
            + self.holders.iter().chain(&self.waiting).map(party).sum::<usize>()
    }
}

/// Take a lock
///
/// For a session, which has to be renewed as long as the lock is held. Whoever asks again for the same session has the same
/// lock by the same token: the request can be repeated.
///
/// Waiters are served in order of arrival. A wait that times out is cancelled, unless `keep=true`. After
/// `wait_interrupted` the session may still get the lock: repeat the request, or release the lock.
#[utoipa::path(
    put, path = "/v1/locks/{name}", tag = "locks", operation_id = "lock_take",
    params(
        ("name" = String, Path, description = "1 to 256 bytes of UTF-8, percent-encoded; slashes may stand as they are", min_length = 1, max_length = 256),
        TakeQuery, WriteHeaders,
    ),
    responses((status = 200, description = "The session holds it", body = Held), TakeErrors),
)]
pub(crate) async fn put(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let given = Parameters::of(&head.uri, &["session", "wait", "keep", "permits"])?;
    let permits = given.number("permits", 1, LOCK_PERMITS_MAX.into())?.unwrap_or(1);
    let permits = u32::try_from(permits).unwrap_or(1);
    request_lock(caller, &head, &given, permits, Bytes::new()).await
}

/// Handles a request for a lock or for leadership.
async fn request_lock(
    caller: Caller,
    head: &RequestHead,
    given: &Parameters,
    permits: u32,
    value: Bytes,
) -> Result<Response, Problem> {
    let wait = given.time("wait")?;
    if wait.is_some_and(|wait| wait.is_zero() || wait > WAIT_MAX) {
        return Err(invalid("wait: not between 1ms and 1h".to_owned()));
    }
    let (name, session, keep) = (path::lock(&head.uri)?, session(given)?, given.flag("keep")?);
    if keep && wait.is_none() {
        return Err(invalid("keep: it requires wait. Add wait=30s, or remove keep".to_owned()));
    }
    let options = WriteOptions::new(&caller, &head.headers, head.sent)?;
    let request =
        AcquireRequest { lock: name.clone(), session, permits, value, wait: wait.unwrap_or_default(), keep };
    let (app, start) = (Arc::clone(&caller.app), Instant::now());
    let acquired = acquire(caller, options, request).await;
    let waited = Waited(start.elapsed().min(wait.unwrap_or_default()));
    let Ticket { token, revision } = acquired.map_err(|problem| problem.waited(waited))?;
    let headers = data_headers(app.store().await?, revision);
    Ok((headers, Extension(waited), Json(Held { name, token, session })).into_response())
}

fn session(given: &Parameters) -> Result<u64, Problem> {
    match given.get("session") {
        Some(id) => parse_id("session", id),
        None => Err(invalid("session: missing; POST /v1/sessions opens one".to_owned())),
    }
}

/// Show a lock
#[utoipa::path(
    get, path = "/v1/locks/{name}", tag = "locks", operation_id = "lock_get",
    params(("name" = String, Path, description = "1 to 256 bytes of UTF-8, percent-encoded; slashes may stand as they are", min_length = 1, max_length = 256)),
    responses((status = 200, description = "Who holds it, and who waits; nobody when it is free", body = Lock<'static>), GetErrors),
)]
pub(crate) async fn get(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    no_query(&uri)?;
    let name = path::lock(&uri)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let (view, reservation) =
        caller.reserve_response(view, |view| Lock::of(view, &name).size_bytes()).await?;
    let response = reservation.into_response(&Lock::of(&view, &name), Format::Json)?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Give up a lock
///
/// Or the place among those who wait for it. The session lives on.
#[utoipa::path(
    delete, path = "/v1/locks/{name}", tag = "locks", operation_id = "lock_leave",
    params(
        ("name" = String, Path, description = "1 to 256 bytes of UTF-8, percent-encoded; slashes may stand as they are", min_length = 1, max_length = 256),
        LeaveQuery, WriteHeaders,
    ),
    responses((status = 204, description = "The session has it no more"), LeaveErrors),
)]
pub(crate) async fn delete(caller: Caller, head: RequestHead) -> Result<Response, Problem> {
    let RequestHead { uri, headers, sent } = head;
    let given = Parameters::of(&uri, &["session"])?;
    let (lock, session) = (path::lock(&uri)?, session(&given)?);
    let op = Op::ReleaseLock { lock, session };
    let (written, headers) = WriteOptions::new(&caller, &headers, sent)?.write(&caller, &op).await?;
    match written.reply {
        Reply::Deleted { existed: true } => Ok((StatusCode::NO_CONTENT, headers).into_response()),
        Reply::Deleted { existed: false } => Err(lost(session).with_headers(headers)),
        _ => Err(Problem::unexpected()),
    }
}

/// List locks
///
/// Those that somebody holds, by name.
#[utoipa::path(
    get, path = "/v1/locks", tag = "locks", operation_id = "lock_list",
    params(ListQuery),
    responses((status = 200, description = "A page of locks", body = Locks<'static>), GetErrors),
)]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let given = Parameters::of(&uri, &["prefix", "after", "limit"])?;
    let prefix = given.get("prefix").unwrap_or_default();
    if prefix.len() > hearth_raft::NAME_BYTES_MAX {
        return Err(invalid(format!("prefix: {} bytes, more than 256", prefix.len())));
    }
    let limit = usize::try_from(given.number("limit", 1, LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT)).unwrap_or(1);
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let after = given.get("after");
    let (view, reservation) =
        caller.reserve_response(view, |view| page(view, prefix, after, limit).1).await?;
    let response = reservation.into_response(&page(&view, prefix, after, limit).0, Format::Json)?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Returns a page of locks, and its size in bytes.
fn page<'a>(view: &'a State, prefix: &'a str, after: Option<&str>, limit: usize) -> (Locks<'a>, usize) {
    let mut names = view.locks(prefix, after);
    let (items, bytes) = take_page(names.by_ref().map(|name| Lock::of(view, name)), limit, Lock::size_bytes);
    let next = names.next().and_then(|_| items.last()).map(|last| last.name);
    (Locks { revision: view.revision(), items, next }, bytes)
}
