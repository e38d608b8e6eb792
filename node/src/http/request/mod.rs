//! What a request asks: read once, bounded, and refused with the name of what is wrong.

pub(crate) mod body;
pub(crate) mod caller;
pub(crate) mod conditions;
pub(crate) mod consistency;
pub(crate) mod member;
pub(crate) mod operation;
pub(crate) mod parameters;
pub(crate) mod path;
pub(crate) mod session;
pub(crate) mod write;

use std::convert::Infallible;
use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};

/// A request but for its body. Taken out of the request: axum's own extractors copy.
pub(crate) struct RequestHead {
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    /// The client sent it then at the earliest.
    pub(crate) sent: Instant,
}

/// On a request that may have waited to be read: when it can have been sent.
#[derive(Clone, Copy)]
pub(crate) struct SentBefore(pub(crate) Instant);

impl<S: Sync> FromRequestParts<S> for RequestHead {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let sent = parts.extensions.get().map_or_else(Instant::now, |SentBefore(sent)| *sent);
        Ok(Self { uri: std::mem::take(&mut parts.uri), headers: std::mem::take(&mut parts.headers), sent })
    }
}
