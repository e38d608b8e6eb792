//! Request parsing and validation. Input is read once and checked against its limits, and errors
//! name the invalid field.

pub mod body;
pub mod consistency;
pub(crate) mod encoding;
pub(crate) mod operation;
pub mod path;
pub mod preconditions;
pub(crate) mod range;
pub(crate) mod session;
pub(crate) mod time;
pub mod write;

use std::sync::Arc;
use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Uri};
use hearthdb_server::connections::connection::Connection;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::transactions::scheduler::Scheduler;

/// Input that is rejected unless the endpoint declares it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// A body of any media type.
    RawBody,
    JsonBody,
    /// The body decides whether the request is audited.
    AuditedBody,
    /// `If-Match` and `If-None-Match`.
    EntityTags,
    /// `If-Fence` and the idempotency key.
    WriteHeaders,
}

/// URI and headers of a request. They are moved out of the request, whereas axum's own extractors
/// clone them.
pub struct RequestHead {
    pub uri: Uri,
    pub headers: HeaderMap,
    /// Earliest time at which the client may have sent the request.
    pub sent_at: Instant,
    /// Set while any key is busy, because a write may then have to wait for its turn.
    pub scheduler: Option<Arc<Scheduler>>,
}

/// Extension of a request that runs a program, which may wait in a queue and outlive its client.
#[derive(Clone)]
pub struct RequestOrigin {
    pub request_id: String,
    pub connection: Arc<Connection>,
}

/// Request extension with the earliest possible send time. Present if the request may have waited
/// to be read.
#[derive(Clone, Copy)]
pub(crate) struct EarliestSendTime(pub(crate) Instant);

impl<S: Sync> FromRequestParts<S> for RequestHead {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        let sent = parts.extensions.get().map_or_else(Instant::now, |EarliestSendTime(sent)| *sent);
        Ok(Self {
            uri: std::mem::take(&mut parts.uri),
            headers: std::mem::take(&mut parts.headers),
            sent_at: sent,
            scheduler: parts.extensions.remove(),
        })
    }
}

/// Returns the header `name` if the request has it. Fails with 400 unless it is `true` or `false`.
pub fn header_flag(headers: &HeaderMap, name: &str) -> Result<Option<bool>, Problem> {
    let parse = |value: &HeaderValue| value.to_str().ok()?.parse().ok();
    let invalid = || Problem::new(Code::InvalidHeader, format!("{name}: must be true or false"));
    headers.get(name).map(|value| parse(value).ok_or_else(invalid)).transpose()
}
