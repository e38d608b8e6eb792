//! `/v1/sessions`: whose clients are there. What is bound to a session goes away with it.

use std::borrow::Cow;
use std::time::Duration;

use axum::Json;
use axum::http::header::LOCATION;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearth_raft::{Op, Rejection, Reply, SESSION_TTL_MS, State, Store, lock_of_key};
use serde::Serialize;
use utoipa::{IntoParams, ToSchema};

use crate::http::answer::{data_headers, json_string_bytes, take_page};
use crate::http::api::kv::TimeToLive;
use crate::http::app::pacer::Cost;
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::RequestHead;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::{Parameters, invalid, no_query};
use crate::http::request::session::{not_found, parse_id};
use crate::http::request::write::{WriteHeaders, WriteOptions};

/// How long a client may be silent when nothing is said.
const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// Bytes of a session's name.
const NAME_BYTES_MAX: usize = 256;
/// Sessions of one page, and how many there are when nothing is said.
const LIMIT_MAX: u64 = 1000;
const LIMIT_DEFAULT: u64 = 100;
/// Skipping this many sessions costs about as much as one write.
const SESSIONS_PER_COST: u64 = 64;

errors!(OpenErrors: InvalidParameter, InvalidHeader, LockLost, IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader,
    OutcomeUnknown, StorageFull);
errors!(ListErrors: InvalidParameter, Overloaded, NoLeader);
errors!(GetErrors: InvalidParameter, SessionNotFound, Overloaded, NoLeader);
errors!(EndErrors: InvalidParameter, InvalidHeader, SessionNotFound, LockLost, IdempotencyKeyReused, IdempotencyFull, Overloaded,
    NoLeader, OutcomeUnknown);

/// The query of a new session.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct OpenQuery {
    /// Like `30s`, 1 second to 1 day: the session ends when nobody renews it for so long. 10 seconds when nothing is said.
    #[param(inline, value_type = Option<TimeToLive>)]
    ttl: Option<String>,
    /// Who it is, for people: up to 256 bytes.
    #[param(max_length = 256)]
    name: Option<String>,
}

/// The query of a list.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct ListQuery {
    /// Only sessions behind this one: `next` of the page before.
    after: Option<u64>,
    /// How many at most.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
}

/// A session that was opened.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Opened {
    /// Its id, for other requests.
    #[schema(minimum = 1)]
    session: u64,
    /// How long its client may be silent.
    #[schema(minimum = 1000, maximum = 86_400_000)]
    ttl_ms: u64,
}

/// A session.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Session<'a> {
    /// Its id.
    #[schema(minimum = 1)]
    session: u64,
    /// How long its client may be silent.
    ttl_ms: u64,
    /// Who it is, as it says itself.
    name: Cow<'a, str>,
    /// The name of the token that it was opened with; empty where nobody is asked for one.
    owner: &'a str,
    /// How many keys go away with it.
    keys: usize,
    /// The locks that it holds, or waits for.
    locks: Vec<&'a str>,
}

/// A page of sessions, the oldest first.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Sessions<'a> {
    /// The store's revision that the page reflects.
    revision: u64,
    items: Vec<Session<'a>>,
    /// What to give as `after` for the next page; none behind the last session.
    next: Option<u64>,
}

impl<'a> Session<'a> {
    fn new(view: &'a State, session: &hearth_raft::Session<'a>) -> Self {
        let (mut keys, mut locks) = (0, Vec::new());
        for key in view.bound_to(session.id) {
            match lock_of_key(key) {
                Some(lock) => locks.push(lock),
                None => keys += 1,
            }
        }
        let name = String::from_utf8_lossy(session.about);
        Self { session: session.id, ttl_ms: session.ttl_ms, name, owner: session.owner, keys, locks }
    }

    /// Returns an upper bound of its size as JSON. Each key adds to it, which bounds the keys that a page counts.
    fn size_bytes(&self) -> usize {
        let texts = [&*self.name, self.owner].into_iter().chain(self.locks.iter().copied());
        200 + 64 * self.keys + texts.map(|text| json_string_bytes(text) + 64).sum::<usize>()
    }
}

/// Returns a page of the sessions that `caller` may use, and its size in bytes.
fn page<'a>(view: &'a State, caller: &Caller, after: u64, limit: usize) -> (Sessions<'a>, usize) {
    let visible = view.sessions_after(after).filter(|session| caller.may_use_session_of(session.owner));
    let mut sessions = visible.map(|session| Session::new(view, &session));
    let (items, bytes) = take_page(&mut sessions, limit, Session::size_bytes);
    let next = sessions.next().and_then(|_| items.last()).map(|last| last.session);
    (Sessions { revision: view.revision(), items, next }, bytes)
}

/// Returns the session `id`. Fails with 404 if it does not exist, and with 403 if `caller` may not use it.
fn find<'a>(view: &'a State, caller: &Caller, id: u64) -> Result<hearth_raft::Session<'a>, Problem> {
    let session = view.session(id).ok_or_else(|| not_found(id))?;
    if !caller.may_use_session_of(session.owner) {
        return Err(Rejection::ForeignSession(id).into());
    }
    Ok(session)
}

/// Open a session
///
/// It lives as long as somebody renews it within its time to live. Keys that are put with `?session=` and places at locks go
/// away with it. A change of the leader, or a leader whose disk hangs, never shortens that time.
#[utoipa::path(
    post, path = "/v1/sessions", tag = "sessions", operation_id = "session_open",
    params(OpenQuery, WriteHeaders),
    responses(
        (status = 201, description = "It is open", body = Opened,
            headers(("location" = String, description = "Its path"))),
        OpenErrors,
    ),
)]
pub(crate) async fn open(
    caller: Caller,
    RequestHead { uri, headers, sent }: RequestHead,
) -> Result<Response, Problem> {
    let given = Parameters::of(&uri, &["ttl", "name"])?;
    let ttl = given.time("ttl")?.unwrap_or(TTL_DEFAULT);
    let ttl_ms = u64::try_from(ttl.as_millis()).ok().filter(|ms| SESSION_TTL_MS.contains(ms));
    let ttl_ms = ttl_ms.ok_or_else(|| invalid("ttl: not between 1s and 1d".to_owned()))?;
    let name = given.get("name").unwrap_or_default().to_owned();
    if name.len() > NAME_BYTES_MAX {
        return Err(invalid(format!("name: {} bytes, more than {NAME_BYTES_MAX}", name.len())));
    }
    let op = Op::OpenSession { ttl_ms, about: name.into() };
    let (written, mut headers) = WriteOptions::new(&caller, &headers, sent)?.write(&caller, &op).await?;
    let id = written.revision;
    if let Ok(path) = HeaderValue::try_from(format!("/v1/sessions/{id}")) {
        headers.insert(LOCATION, path);
    }
    Ok((StatusCode::CREATED, headers, Json(Opened { session: id, ttl_ms })).into_response())
}

/// List sessions
///
/// The oldest first. Whoever may only use some keys sees the sessions of the same token.
#[utoipa::path(
    get, path = "/v1/sessions", tag = "sessions", operation_id = "session_list",
    params(ListQuery),
    responses((status = 200, description = "A page of sessions", body = Sessions<'static>), ListErrors),
)]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let given = Parameters::of(&uri, &["after", "limit"])?;
    let after = given.number("after", 0, u64::MAX)?.unwrap_or(0);
    let limit = usize::try_from(given.number("limit", 1, LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT)).unwrap_or(1);
    let store = caller.store().await?;
    if caller.principal().is_some_and(|principal| principal.restricted) {
        // The page may have to skip the sessions of all other principals.
        let cost =
            Cost(usize::try_from(store.own_view().session_count() / SESSIONS_PER_COST).unwrap_or(usize::MAX));
        caller.pace(cost).await?;
    }
    let view = caller.linearizable_view().await?;
    let (view, reservation) =
        caller.reserve_response(view, |view| page(view, &caller, after, limit).1).await?;
    let response = reservation.into_response(&page(&view, &caller, after, limit).0, Format::Json)?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Show a session
#[utoipa::path(
    get, path = "/v1/sessions/{id}", tag = "sessions", operation_id = "session_get",
    params(("id" = u64, Path, description = "As it was given when it was opened")),
    responses((status = 200, description = "The session", body = Session<'static>), GetErrors),
)]
pub(crate) async fn get(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    no_query(&uri)?;
    let id = id(&uri)?;
    let store = caller.store().await?;
    let view = caller.linearizable_view().await?;
    let size_bytes =
        |view: &State| find(view, &caller, id).map_or(0, |session| Session::new(view, &session).size_bytes());
    let (view, reservation) = caller.reserve_response(view, size_bytes).await?;
    let response =
        reservation.into_response(&Session::new(&view, &find(&view, &caller, id)?), Format::Json)?;
    Ok((data_headers(store, view.revision()), response).into_response())
}

/// Renew a session
///
/// It lives for its whole time to live from the moment at which this was sent. Cheap: nothing is written.
#[utoipa::path(
    post, path = "/v1/sessions/{id}/keepalive", tag = "sessions", operation_id = "session_keepalive",
    params(("id" = u64, Path, description = "As it was given when it was opened")),
    responses((status = 204, description = "It lives"), GetErrors),
)]
pub(crate) async fn keepalive(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    no_query(&uri)?;
    let id = id(&uri)?;
    let store = caller.store().await?;
    // Renewals bypass the log, so they are authorized like a linearizable read. They also bypass the read
    // budget, so that overload does not make sessions expire.
    if caller.principal().is_some_and(|principal| principal.restricted || principal.token_id.is_some()) {
        let view = Store::linearizable_view(store).await?;
        caller.revalidate()?;
        find(&view, &caller, id)?;
    }
    match store.renew_session(id).await? {
        true => Ok((StatusCode::NO_CONTENT, data_headers(store, store.revision())).into_response()),
        false => Err(not_found(id)),
    }
}

/// End a session
///
/// What is bound to it goes away in the same moment.
#[utoipa::path(
    delete, path = "/v1/sessions/{id}", tag = "sessions", operation_id = "session_end",
    params(("id" = u64, Path, description = "As it was given when it was opened"), WriteHeaders),
    responses((status = 204, description = "It has ended"), EndErrors),
)]
pub(crate) async fn end(
    caller: Caller,
    RequestHead { uri, headers, sent }: RequestHead,
) -> Result<Response, Problem> {
    no_query(&uri)?;
    let id = id(&uri)?;
    let keys = caller.store().await?.own_view().bound_to(id).count();
    caller.pace(Cost(keys)).await?;
    let op = Op::EndSession { session: id, expired: false };
    let (written, headers) = WriteOptions::new(&caller, &headers, sent)?.write(&caller, &op).await?;
    match written.reply {
        Reply::Deleted { existed: true } => Ok((StatusCode::NO_CONTENT, headers).into_response()),
        Reply::Deleted { existed: false } => Err(not_found(id).with_headers(headers)),
        _ => Err(Problem::unexpected()),
    }
}

/// The id in a path, behind `/v1/sessions/`.
fn id(uri: &Uri) -> Result<u64, Problem> {
    let text = uri.path().split('/').nth(3).unwrap_or_default();
    parse_id("id", text)
}
