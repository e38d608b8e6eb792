//! The headers that every write to the store accepts, and the submission of a write.

use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use hearth_raft::{IdempotencyKey, Op, Reply, SessionRefusal, WriteContext, Written};
use utoipa::IntoParams;

use crate::http::answer::data_headers;
use crate::http::problem::{Code, Problem};
use crate::http::request::caller::Caller;
use crate::http::request::conditions::{IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_AGE, fences};
use crate::http::request::session::not_held;

/// Marks a response that was replayed from the idempotency table.
pub(crate) const HEARTH_IDEMPOTENT_REPLAY: HeaderName = HeaderName::from_static("hearth-idempotent-replay");

/// The headers that [`WriteOptions`] reads.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[allow(dead_code, reason = "says what is accepted; hearth_raft parses it")]
pub(crate) struct WriteHeaders {
    /// The same request with the same key is applied once, and gets the first one's answer again.
    #[param(rename = "Idempotency-Key", min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$")]
    idempotency_key: Option<String>,
    /// On a repeated request: the seconds since the first one with this key was sent. When that is longer than answers
    /// are kept, it gets `outcome_unknown` and is not applied.
    #[param(rename = "Idempotency-Key-Age", maximum = 4_294_967_295_u64)]
    idempotency_key_age: Option<u64>,
    /// Write only if a lock is held with this fencing token: the percent-encoded lock name and the token, like `jobs/17`.
    #[param(rename = "If-Fence", pattern = "^([!-$&-~]|%[0-7][1-9A-Fa-f]){1,256}/[1-9][0-9]{0,18}$")]
    if_fence: Option<String>,
}

/// The principal, fences and idempotency key of a request's writes.
pub(crate) struct WriteOptions {
    pub(crate) context: WriteContext,
    pub(crate) key: Option<IdempotencyKey>,
    /// The time between the client's first attempt and `sent`.
    age: Duration,
    /// The earliest time at which the client may have sent this attempt.
    pub(crate) sent: Instant,
}

impl WriteOptions {
    /// Parses [`WriteHeaders`], or fails with 400.
    pub(crate) fn new(caller: &Caller, headers: &HeaderMap, sent: Instant) -> Result<Self, Problem> {
        let context = WriteContext {
            principal: caller.principal().cloned(),
            fences: fences(headers)?,
            ..WriteContext::default()
        };
        Ok(Self { context, key: key(headers)?, age: age(headers)?, sent })
    }

    /// Fails with 400 if a request without idempotency keys has an age: its client expects deduplication.
    pub(crate) fn reject_age(&self) -> Result<(), Problem> {
        if self.age.is_zero() {
            return Ok(());
        }
        Err(Problem::new(
            Code::InvalidHeader,
            "Idempotency-Key-Age: the request has no idempotency key. Add Idempotency-Key",
        ))
    }

    /// Admits and writes `op`, and returns the result with the response headers.
    pub(crate) async fn write(&mut self, caller: &Caller, op: &Op) -> Result<(Written, HeaderMap), Problem> {
        if self.key.is_none() {
            self.reject_age()?;
        }
        let store = caller.store().await?;
        let _permit = store.enter_write(caller.name()).await?;
        self.context.bulk = caller.is_bulk();
        let written = self.submit(caller, op, self.key.as_ref()).await?;
        let mut headers = data_headers(store, written.revision);
        if written.replayed {
            headers.insert(HEARTH_IDEMPOTENT_REPLAY, HeaderValue::from_static("true"));
        }
        match written.reply {
            Reply::KeyReused => {
                let detail = "Idempotency-Key: it was used for another request; each needs a key of its own";
                Err(Problem::new(Code::IdempotencyKeyReused, detail).with_headers(headers))
            }
            Reply::SessionRefused(SessionRefusal::NotHeld) => Err(not_held().with_headers(headers)),
            _ => Ok((written, headers)),
        }
    }

    /// Writes `op`, which was already admitted, under `key`.
    pub(crate) async fn submit(
        &self,
        caller: &Caller,
        op: &Op,
        key: Option<&IdempotencyKey>,
    ) -> Result<Written, Problem> {
        let store = caller.store().await?;
        // The state machine cannot check credentials from this node's configuration.
        if caller.principal().is_some_and(|principal| principal.token_id.is_none()) {
            caller.revalidate()?;
        }
        Ok(match key {
            Some(key) => store.write_once(&self.context, op, key, self.age + self.sent.elapsed()).await?,
            None => store.write_with(&self.context, op).await?,
        })
    }
}

/// The key of a request.
fn key(headers: &HeaderMap) -> Result<Option<IdempotencyKey>, Problem> {
    let wrong = |what: &str| Problem::new(Code::InvalidHeader, format!("Idempotency-Key: {what}"));
    let mut given = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(key) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err(wrong("given twice"));
    }
    let key = key.to_str().map_err(|_| wrong("only visible ASCII without spaces"))?;
    key.parse().map(Some).map_err(|error: String| wrong(&error))
}

/// How long before this request the client sent the first one with the key.
fn age(headers: &HeaderMap) -> Result<Duration, Problem> {
    let mut given = headers.get_all(IDEMPOTENCY_KEY_AGE).iter();
    let Some(age) = given.next() else { return Ok(Duration::ZERO) };
    let digits = age.to_str().ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let seconds: Option<u32> = digits.and_then(|text| text.parse().ok());
    match (seconds, given.next()) {
        (Some(seconds), None) => Ok(Duration::from_secs(seconds.into())),
        _ => Err(Problem::new(Code::InvalidHeader, "Idempotency-Key-Age: not one whole number of seconds")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys() {
        let with = |values: &[&'static str]| {
            let pairs = values.iter().map(|value| (IDEMPOTENCY_KEY, HeaderValue::from_static(value)));
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(name, value);
            }
            headers
        };
        assert_eq!(key(&with(&[])).unwrap(), None);
        assert_eq!(key(&with(&["order-1"])).unwrap().unwrap().as_str(), "order-1");
        for (values, expected) in [
            (&["a", "a"][..], "Idempotency-Key: given twice"),
            (&[""], "Idempotency-Key: 0 bytes, not 1 to 128"),
            (&["a b"], "Idempotency-Key: only visible ASCII"),
        ] {
            let problem = format!("{:?}", key(&with(values)).unwrap_err());
            assert!(problem.contains(expected), "{values:?}: {problem}");
        }
    }

    #[test]
    fn ages_of_keys() {
        let with = |values: &[&'static str]| {
            let pairs = values.iter().map(|value| (IDEMPOTENCY_KEY_AGE, HeaderValue::from_static(value)));
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(name, value);
            }
            headers
        };
        assert_eq!(age(&with(&[])).unwrap(), Duration::ZERO);
        assert_eq!(age(&with(&["61"])).unwrap(), Duration::from_secs(61));
        for values in [&["1", "1"][..], &[""], &["-1"], &["1.5"], &["4294967296"]] {
            assert!(age(&with(values)).is_err(), "{values:?}");
        }
    }
}
