//! The layer that lets handlers read without asking the leader, and the client's position on the wire.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::http::header::{COOKIE, SET_COOKIE};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use hearthdb_api::headers::HEARTH_POSITION;
use hearthdb_server::transactions::position::{self, Position};
use hearthdb_store::backend::WirePosition;
use tower::{Layer, Service};

use crate::application::Exchange;

/// A browser keeps the cookie of the response that arrives last. Writes have their own, so that a slow
/// read cannot replace their position with an older one.
const READ_COOKIE: &str = "hearth_read";
const WRITE_COOKIE: &str = "hearth_write";
/// After two seconds, every node that serves has reached a position. The rest is a margin.
const COOKIE_ATTRIBUTES: &str = "Max-Age=600; Path=/; HttpOnly; SameSite=Lax";

/// A layer behind which `GET` requests read their node's own copy of the store, without a round trip.
///
/// ```
/// use axum::{Router, routing::get};
/// use hearth::{Key, LocalReads, Result, Store};
///
/// const MOTTO: Key<String> = Key::new("motto");
///
/// async fn show(store: Store) -> Result<String> {
///     Ok(store.get(MOTTO).await?.map(|entry| entry.value).unwrap_or_default())
/// }
///
/// async fn change(store: Store, motto: String) -> Result<()> {
///     store.put(MOTTO, &motto).await.map(drop)
/// }
///
/// let router: Router = Router::new().route("/", get(show).put(change)).layer(LocalReads::new());
/// ```
///
/// **Add it to the whole router**, because it must also see the requests that write. Responses carry the
/// client's position, in cookies and in the header `Hearth-Position`. A client that returns either one
/// reads its own writes, and never goes back in time, on any node.
///
/// A read may miss the writes of *other* clients from the last two seconds. For one that must not, use
/// `store.current()`. Writes, and requests with a method such as `POST`, stay strictly serializable.
/// The guide is `docs/applications/transactions.md#local-reads` in the repository.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalReads {
    is_for_all_methods: bool,
}

impl LocalReads {
    /// Returns the layer for the safe methods: `GET`, `HEAD`, `OPTIONS` and `TRACE`.
    pub fn new() -> Self {
        Self::default()
    }

    /// Also reads locally for other methods. Add this as a second layer to the routes that only read
    /// but use `POST`, such as a search or a gRPC call.
    ///
    /// Do not use it for a route that writes. A closure that finds nothing to delete may be mistaken.
    #[must_use]
    pub fn for_all_methods(self) -> Self {
        Self { is_for_all_methods: true }
    }
}

impl<S> Layer<S> for LocalReads {
    type Service = TrackPosition<S>;

    fn layer(&self, inner: S) -> TrackPosition<S> {
        TrackPosition { layer: *self, inner }
    }
}

/// The service of [`LocalReads`].
#[derive(Debug, Clone)]
pub struct TrackPosition<S> {
    layer: LocalReads,
    inner: S,
}

impl<S> Service<Request> for TrackPosition<S>
where
    S: Service<Request, Response: IntoResponse, Future: Send + 'static>,
{
    type Response = Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let is_safe = request.method().is_safe();
        // Outside a node, the store is remote and its reads are current.
        let tracked = Exchange::of(request.extensions()).ok().and_then(|exchange| {
            let is_outermost = !exchange.store.has_position();
            let claimed = claimed_revision(request.headers(), cluster_tag(exchange));
            let position = exchange.store.track_position(claimed);
            if self.layer.is_for_all_methods || is_safe {
                position.set_reads_locally(true);
            }
            is_outermost.then(|| (Arc::clone(exchange), Arc::clone(position), claimed))
        });
        let response = self.inner.call(request);
        Box::pin(async move {
            let mut response = response.await?.into_response();
            if let Some((exchange, position, claimed)) = tracked {
                // The store may outlive its handler, as in a WebSocket that goes on to write.
                position.set_reads_locally(false);
                if !is_safe {
                    exchange.store.include_writes_of_node();
                }
                if let Some(cluster) = cluster_tag(&exchange) {
                    add_position(response.headers_mut(), &position, claimed, cluster);
                }
            }
            Ok(response)
        })
    }
}

/// Returns random bits of the cluster's ID, once the store is open.
fn cluster_tag(exchange: &Exchange) -> Option<u32> {
    Some(position::cluster_tag(exchange.connection.server.node.store.get()?))
}

/// Returns the highest revision in the headers and cookies, or 0 if there is none.
fn claimed_revision(headers: &HeaderMap, cluster: Option<u32>) -> u64 {
    let values = |name, separator| {
        let lists = headers.get_all(name).into_iter().map(HeaderValue::as_bytes);
        lists.flat_map(move |list| {
            list.split(move |byte| *byte == separator).map(<[u8]>::trim_ascii)
        })
    };
    let cookies = values(COOKIE, b';').filter_map(|cookie| {
        let value = |name: &str| cookie.strip_prefix(name.as_bytes())?.strip_prefix(b"=");
        value(READ_COOKIE).or_else(|| value(WRITE_COOKIE))
    });
    let revision = |position: &[u8]| {
        let (revision, tag) = str::from_utf8(position).ok()?.split_once('-')?;
        let is_own = revision.len() == 12 && u32::from_str_radix(tag, 16).ok()? == cluster?;
        u64::from_str_radix(revision, 16).ok().filter(|_| is_own)
    };
    let positions = values(HEARTH_POSITION, b',').chain(cookies).filter(|it| !it.is_empty());
    positions.map(|position| revision(position).unwrap_or(Position::UNKNOWN)).max().unwrap_or(0)
}

fn add_position(headers: &mut HeaderMap, position: &Position, claimed: u64, cluster: u32) {
    let Some(revision) = position.reached() else { return };
    let cookies: &[&str] = if revision < claimed {
        // The claim was false, and may have come from either cookie.
        &[READ_COOKIE, WRITE_COOKIE]
    } else if position.has_written() {
        &[WRITE_COOKIE]
    } else if revision > claimed {
        &[READ_COOKIE]
    } else {
        &[]
    };
    let text = WirePosition { revision, cluster }.to_string();
    let cookies =
        cookies.iter().map(|name| (SET_COOKIE, format!("{name}={text}; {COOKIE_ATTRIBUTES}")));
    for (name, value) in cookies.chain([(HEARTH_POSITION, text.clone())]) {
        // Visible ASCII is always valid.
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.append(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_position_counts_and_any_other_text_is_unknown() {
        const UNKNOWN: u64 = Position::UNKNOWN;
        for (header, cookie, expected) in [
            ("", "", 0),
            ("", "theme=dark; hearth_reader=1", 0),
            ("00000000001f-000000ab", "", 31),
            ("00000000001f-000000ab, 000000000020-000000ab", "", 32),
            ("", "hearth_read=000000000002-000000ab; a=é; hearth_write=000000000003-000000ab", 3),
            ("000000000009-000000ab", "hearth_read=000000000002-000000ab", 9),
            ("00000000001f-000000ac", "", UNKNOWN),
            ("1f-000000ab", "", UNKNOWN),
            ("undefined", "", UNKNOWN),
            ("00000000001f-000000ab", "hearth_write=é", UNKNOWN),
        ] {
            let headers = [(HEARTH_POSITION, header), (COOKIE, cookie)];
            let headers = headers.map(|(name, value)| (name, value.as_bytes().try_into().unwrap()));
            let claimed = claimed_revision(&HeaderMap::from_iter(headers), Some(0xab));
            assert_eq!(claimed, expected, "{header}; {cookie}");
        }
    }

    #[test]
    fn no_position_is_known_before_the_store_is_open() {
        let header = (HEARTH_POSITION, "00000000001f-000000ab".parse().unwrap());
        assert_eq!(claimed_revision(&HeaderMap::from_iter([header]), None), Position::UNKNOWN);
    }
}
