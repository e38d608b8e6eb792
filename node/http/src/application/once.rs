//! The extractor of exactly-once routes.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hearthdb_api::headers::IDEMPOTENCY_KEY;
use hearthdb_model::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use hearthdb_store::backend::OnceRequest;
use hearthdb_store::{Code, Error, Store, Transaction};
use ring::digest::{Context, SHA256};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::application::{Exchange, Principal};

/// Makes a route safe to repeat: all requests with the same `Idempotency-Key` have one effect and
/// get the same result, on any node, concurrently or after a crash.
///
/// It wraps the extractor of the body, and so is the last argument of a handler. A route without a
/// body takes `Once(once, ()): Once`.
///
/// ```no_run
/// use axum::Json;
/// use hearth::{Id, Once, Result, Table};
///
/// const ORDERS: Table<String, Id> = Table::new("orders/");
///
/// async fn order(Once(once, Json(item)): Once<Json<String>>) -> Result<Json<Id>> {
///     # let user = "ann";
///     once.transact(user, async |tx| {
///         let id = Id::new();
///         tx.insert(ORDERS.key(id), &item);
///         Ok(id)
///     })
///     .await
///     .map(Json)
/// }
/// ```
///
/// The key has 1 to 128 visible ASCII characters, or is a quoted string of that length. With or without
/// one, the request is buffered, up to axum's `DefaultBodyLimit`.
///
/// # Rejections
/// Besides those of `E`: [`Code::InvalidHeader`] for a malformed or repeated header, and
/// [`Code::Internal`] outside a node.
#[derive(Debug)]
pub struct Once<E = ()>(pub OnceHandle, pub E);

/// Runs the one transaction of a request. See [`Once`].
#[must_use = "only OnceHandle::transact deduplicates the request"]
pub struct OnceHandle {
    store: Store,
    exchange: Arc<Exchange>,
    request: Option<KeyedRequest>,
}

/// A request that has an idempotency key.
struct KeyedRequest {
    /// Empty if there is none. No name is empty.
    principal: String,
    key: String,
    /// A hash of the method, path, query and body.
    contents: [u8; 32],
}

impl OnceHandle {
    /// Like [`Store::transact`], but stores the result together with the writes. A repetition within
    /// `idempotency.once_window`, one hour by default, returns that result without running `body`,
    /// and its response has `Hearth-Idempotent-Replay: true`. An error is not stored. If the request
    /// has no `Idempotency-Key`, nothing is stored, but the result is converted and limited alike.
    ///
    /// `user` identifies the client that your application has authenticated. Each user of each
    /// [`Principal`] has separate keys. Pass `""` if the principal is enough, or if all clients may
    /// see each other's results.
    ///
    /// The result is stored as JSON, and the first caller also gets it decoded from that. The rest
    /// of the handler runs for every repetition, so it must have no effect.
    ///
    /// # Errors
    /// Besides those of [`Store::transact`], of which an unknown outcome is retryable:
    /// - [`Code::IdempotencyKeyReused`] if the key was used with another method, path, query or body.
    ///   The boundary of a multipart body may differ.
    /// - [`Code::IdempotencyFull`] if the user's share of `idempotency.bytes_max` is used up.
    /// - [`Code::ResultTooLarge`] if the result exceeds 16 KiB.
    /// - [`Code::UnexpectedValue`] if the stored result is not an `R`. `body` does not run again.
    pub async fn transact<R, E, F>(self, user: impl Display, body: F) -> Result<R, E>
    where
        R: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        let request = self.request.map(|request| request.of_user(&user.to_string()));
        let (result, is_replay) = self.store.transact_once(request, body).await?;
        self.exchange.is_replay.store(is_replay, Ordering::Relaxed);
        Ok(result)
    }
}

impl fmt::Debug for OnceHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnceHandle").finish_non_exhaustive()
    }
}

impl KeyedRequest {
    /// The fingerprint covers the user too, so a collision of IDs causes a refusal, not a replay.
    fn of_user(&self, user: &str) -> OnceRequest {
        let scope = hash([self.principal.as_bytes(), user.as_bytes()]);
        let key = hash([&scope[..], self.key.as_bytes()]);
        let mut request = OnceRequest::default();
        request.id[..4].copy_from_slice(&scope[..4]);
        request.id[4..].copy_from_slice(&key[..9]);
        request.fingerprint.copy_from_slice(&hash([&key[..], &self.contents])[..16]);
        request
    }
}

/// Hashes a request without the boundary of a multipart body, which clients generate for each request.
fn hash_contents(method: &str, target: &str, headers: &HeaderMap, body: &[u8]) -> [u8; 32] {
    let head = [method.as_bytes(), target.as_bytes()];
    let Some(delimiter) = multipart_delimiter(headers) else {
        return hash(head.into_iter().chain([body]));
    };
    let mut start = 0;
    let ends = memchr::memmem::find_iter(body, &delimiter).chain([body.len()]);
    let parts = ends.map(|end| &body[std::mem::replace(&mut start, end + delimiter.len())..end]);
    hash(head.into_iter().chain(parts))
}

/// Returns the text that separates the parts of a multipart body (RFC 2046, section 5.1.1).
fn multipart_delimiter(headers: &HeaderMap) -> Option<String> {
    let media_type: mime::Mime = headers.get(CONTENT_TYPE)?.to_str().ok()?.parse().ok()?;
    let boundary = media_type.get_param(mime::BOUNDARY)?;
    (media_type.type_() == mime::MULTIPART).then(|| format!("--{boundary}"))
}

/// Returns the SHA-256 of `parts`, each preceded by its length.
fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    let digest = context.finish();
    std::array::from_fn(|index| digest.as_ref()[index])
}

// The marker `M` admits extractors that ignore the body, such as `()`.
impl<S: Send + Sync, M, E: FromRequest<S, M>> FromRequest<S, (M,)> for Once<E> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let (mut head, body) = request.into_parts();
        let exchange = Arc::clone(Exchange::of(&head.extensions).map_err(Error::into_response)?);
        let store =
            Store::from_request_parts(&mut head, state).await.map_err(Error::into_response)?;
        let key = parse_key(&head.headers).map_err(Error::into_response)?;
        // Also without a key, so that a route which works in a test does not fail for a real client.
        let bytes = Bytes::from_request(Request::from_parts(head.clone(), body), state).await;
        let bytes = bytes.map_err(IntoResponse::into_response)?;
        let request = key.map(|key| {
            // The host differs between the nodes.
            let target = exchange.uri.path_and_query().map_or_default(|target| target.as_str());
            let principal = head.extensions.get().and_then(Principal::name);
            KeyedRequest {
                principal: principal.unwrap_or_default().to_owned(),
                key,
                contents: hash_contents(head.method.as_str(), target, &head.headers, &bytes),
            }
        });
        let inner = E::from_request(Request::from_parts(head, bytes.into()), state).await;
        Ok(Self(
            OnceHandle { store, exchange, request },
            inner.map_err(IntoResponse::into_response)?,
        ))
    }
}

fn parse_key(headers: &HeaderMap) -> Result<Option<String>, Error> {
    let mut values = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match (value.to_str().ok().and_then(unquote), values.next()) {
        (Some(key), None) if (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => Ok(Some(key)),
        _ => {
            let detail = format!(
                "Idempotency-Key: malformed or repeated. Send one key of 1 to \
                 {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters, such as a UUID"
            );
            Err(Error::new(Code::InvalidHeader, detail))
        }
    }
}

/// Decodes a bare key, or a string as in RFC 9651, section 3.3.3.
fn unquote(text: &str) -> Option<String> {
    let Some(quoted) = text.strip_prefix('"') else {
        return text.bytes().all(|byte| byte.is_ascii_graphic()).then(|| text.to_owned());
    };
    let (mut characters, mut key) = (quoted.chars(), String::new());
    loop {
        match characters.next()? {
            '"' => return characters.next().is_none().then_some(key),
            '\\' => key.push(characters.next().filter(|it| matches!(it, '"' | '\\'))?),
            character @ ' '..='~' => key.push(character),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_boundary_of_a_multipart_body_is_ignored() {
        let contents = |media_type: &str, body: &str| {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, media_type.parse().unwrap())]);
            hash_contents("POST", "/", &headers, body.as_bytes())
        };
        let first = contents("multipart/form-data; boundary=A", "--A\r\n\r\nxy\r\n--A--");
        for (media_type, body, is_same) in [
            ("multipart/form-data; boundary=BB", "--BB\r\n\r\nxy\r\n--BB--", true),
            ("Multipart/Form-Data; Boundary=\"a b\"", "--a b\r\n\r\nxy\r\n--a b--", true),
            ("multipart/form-data; boundary=B", "--B\r\n\r\nxz\r\n--B--", false),
            ("multipart/form-data; boundary=B", "--B\r\n\r\nx--By\r\n--B--", false),
            ("multipart/form-data; boundary=B", "--A\r\n\r\nxy\r\n--A--", false),
            ("text/plain; boundary=B", "--B\r\n\r\nxy\r\n--B--", false),
        ] {
            assert_eq!(contents(media_type, body) == first, is_same, "{media_type} {body:?}");
        }
    }

    /// Another version of the application must find the records of this one.
    #[test]
    fn hashes_are_frozen() {
        let contents = hash_contents("POST", "/a?b", &HeaderMap::new(), b"c");
        let request =
            KeyedRequest { principal: "p".into(), key: "k".into(), contents }.of_user("u");
        assert_eq!(request.id, [160, 102, 71, 80, 136, 215, 105, 106, 254, 250, 78, 10, 236]);
        assert_eq!(
            u128::from_be_bytes(request.fingerprint),
            0x871f_912a_dc76_036c_cca3_a7f0_db70_a06d
        );
    }
}
