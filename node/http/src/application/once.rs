//! The extractor of exactly-once routes.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hearthdb_api::headers::IDEMPOTENCY_KEY;
use hearthdb_api::limits::IDEMPOTENCY_KEY_BYTES_MAX;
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
///         tx.put(ORDERS.key(id), &item);
///         Ok(id)
///     })
///     .await
///     .map(Json)
/// }
/// ```
///
/// The key has 1 to 128 visible ASCII characters, or is a quoted string of that length. A request
/// with a key is buffered, up to axum's `DefaultBodyLimit`.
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
    /// has no `Idempotency-Key`, this is a plain transaction.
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
    /// - [`Code::IdempotencyFull`] if the user's share of `idempotency.bytes_max` is used up.
    /// - [`Code::ResultTooLarge`] if the result exceeds 16 KiB.
    /// - [`Code::UnexpectedValue`] if the stored result is not an `R`. `body` does not run again.
    pub async fn transact<R, E, F>(self, user: impl Display, body: F) -> Result<R, E>
    where
        R: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        let Some(request) = self.request else { return self.store.transact(body).await };
        let request = request.of_user(&user.to_string());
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
        let key = hash([&scope, self.key.as_bytes()]);
        let mut request = OnceRequest::default();
        request.id[..4].copy_from_slice(&scope[..4]);
        request.id[4..].copy_from_slice(&key[..9]);
        request.fingerprint.copy_from_slice(&hash([&key, &self.contents])[..16]);
        request
    }
}

/// Returns the SHA-256 of `parts`, each preceded by its length.
fn hash<const N: usize>(parts: [&[u8]; N]) -> [u8; 32] {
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
        let (mut head, mut body) = request.into_parts();
        let exchange = Arc::clone(Exchange::of(&head.extensions).map_err(Error::into_response)?);
        let store =
            Store::from_request_parts(&mut head, state).await.map_err(Error::into_response)?;
        let mut request = None;
        if let Some(key) = parse_key(&head.headers).map_err(Error::into_response)? {
            let bytes = Bytes::from_request(Request::from_parts(head.clone(), body), state).await;
            let bytes = bytes.map_err(IntoResponse::into_response)?;
            // The host differs between the nodes.
            let target = exchange.uri.path_and_query().map_or("", |it| it.as_str());
            let principal = head.extensions.get().and_then(Principal::name);
            request = Some(KeyedRequest {
                principal: principal.unwrap_or_default().to_owned(),
                key,
                contents: hash([head.method.as_str().as_bytes(), target.as_bytes(), &bytes]),
            });
            body = bytes.into();
        }
        let inner = E::from_request(Request::from_parts(head, body), state).await;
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

    /// Another version of the application must find the records of this one.
    #[test]
    fn hashes_are_frozen() {
        let contents = hash([b"POST", b"/a?b", b"c"]);
        let request =
            KeyedRequest { principal: "p".into(), key: "k".into(), contents }.of_user("u");
        assert_eq!(request.id, [160, 102, 71, 80, 136, 215, 105, 106, 254, 250, 78, 10, 236]);
        assert_eq!(
            u128::from_be_bytes(request.fingerprint),
            0x871f_912a_dc76_036c_cca3_a7f0_db70_a06d
        );
    }
}
