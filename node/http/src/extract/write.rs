//! Headers that every write accepts and returns.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderValue};
use hearthdb_api::headers::{HEARTH_IDEMPOTENT_REPLAY, IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_AGE};
use hearthdb_server::connections::parameters::parse_digits;
use hearthdb_server::request::caller::{Caller, Idempotency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::transactions::scheduler::{Scheduler, WritePermit};
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::op::{IdempotencyKey, Op};
use hearthdb_state::command::reply::{Reply, SessionError};
use hearthdb_state::types::write_outcome::CommittedWrite;

use crate::extract::RequestHead;
use crate::extract::preconditions::parse_fences;
use crate::extract::session::lock_not_held;
use crate::response::data_headers;

/// OpenAPI description of the headers that [`WriteOptions`] parses.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct WriteHeaders {
    /// Makes the request safe to retry. A repeated request with the same key is applied only once
    /// and returns the original response.
    #[param(
        rename = "Idempotency-Key",
        min_length = 1,
        max_length = 128,
        pattern = "^[!-~]{1,128}$"
    )]
    idempotency_key: Option<String>,
    /// On a retry, the number of seconds since the first attempt with this key was sent. If this
    /// exceeds the time for which responses are cached, the request fails with `outcome_unknown`
    /// and is not applied.
    // openapi-python-client cannot send a nullable integer as a header.
    #[param(rename = "Idempotency-Key-Age", maximum = 4_294_967_295_u64, nullable = false)]
    idempotency_key_age: Option<u64>,
    /// Write only if a lock is held with this fencing token: the percent-encoded lock name and the
    /// token, such as `jobs/17`.
    #[param(
        rename = "If-Fence",
        pattern = "^([!-$&-~]|%[0-7][1-9A-Fa-f]){1,256}/[1-9][0-9]{0,18}$"
    )]
    if_fence: Option<String>,
}

/// The fences and idempotency key of a request's writes.
pub struct WriteOptions {
    pub(crate) context: WriteContext,
    pub(crate) idempotency_key: Option<IdempotencyKey>,
    /// The time between the client's first attempt and `sent_at`.
    idempotency_key_age: Duration,
    /// The earliest time at which the client may have sent this attempt.
    pub(crate) sent_at: Instant,
    scheduler: Option<Arc<Scheduler>>,
}

impl WriteOptions {
    /// Parses `If-Fence` and the idempotency headers, or fails with 400.
    pub fn new(head: &RequestHead) -> Result<Self, Problem> {
        let headers = &head.headers;
        let context = WriteContext { fences: parse_fences(headers)?, ..WriteContext::default() };
        Ok(Self {
            context,
            idempotency_key: parse_idempotency_key(headers)?,
            idempotency_key_age: parse_key_age(headers)?,
            sent_at: head.sent_at,
            scheduler: head.scheduler.clone(),
        })
    }

    /// Fails with 400 if the request has `Idempotency-Key-Age`. Called for requests without an
    /// idempotency key, whose client would wrongly expect deduplication.
    pub(crate) fn reject_key_age(&self) -> Result<(), Problem> {
        if self.idempotency_key_age.is_zero() {
            return Ok(());
        }
        Err(Problem::new(
            Code::InvalidHeader,
            "Idempotency-Key-Age: the request has no idempotency key. Add Idempotency-Key",
        ))
    }

    /// Admits and writes `op`, and returns the result with the response headers.
    pub async fn write(
        &mut self,
        caller: &Caller,
        op: &Op,
    ) -> Result<(CommittedWrite, HeaderMap), Problem> {
        if self.idempotency_key.is_none() {
            self.reject_key_age()?;
        }
        let idempotency = self.idempotency_key.as_ref().map(|key| Idempotency {
            key,
            age: self.idempotency_key_age,
            sent_at: self.sent_at,
        });
        let _permit = self.schedule(caller, op).await;
        let written = caller.write(op, &mut self.context, idempotency).await?;
        let mut headers = data_headers(caller.store().await?, written.revision);
        if written.replayed {
            headers.insert(HEARTH_IDEMPOTENT_REPLAY, HeaderValue::from_static("true"));
        }
        match written.reply {
            Reply::KeyReused => {
                let detail = "Idempotency-Key: already used for a different request. Use a unique \
                    key for each request";
                Err(Problem::new(Code::IdempotencyKeyReused, detail).with_headers(headers))
            }
            Reply::SessionFailed(SessionError::NotHeld) => {
                Err(lock_not_held().with_headers(headers))
            }
            _ => Ok((written, headers)),
        }
    }

    /// Writes `op`, which was already admitted, with the idempotency key `key`.
    pub(crate) async fn submit(
        &self,
        caller: &Caller,
        op: &Op,
        key: Option<&IdempotencyKey>,
    ) -> Result<CommittedWrite, Problem> {
        let idempotency = key.map(|key| Idempotency {
            key,
            age: self.idempotency_key_age,
            sent_at: self.sent_at,
        });
        let _permit = self.schedule(caller, op).await;
        caller.write_admitted(op, &self.context, idempotency).await
    }

    async fn schedule(&self, caller: &Caller, op: &Op) -> Option<WritePermit> {
        self.scheduler.as_ref()?.schedule_api_write(&caller.node, op).await
    }
}

/// Parses the `Idempotency-Key` header.
fn parse_idempotency_key(headers: &HeaderMap) -> Result<Option<IdempotencyKey>, Problem> {
    let invalid =
        |reason: &str| Problem::new(Code::InvalidHeader, format!("Idempotency-Key: {reason}"));
    let mut values = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(key) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(invalid("specified more than once"));
    }
    let key = key
        .to_str()
        .map_err(|_| invalid("only visible ASCII characters are allowed, without spaces"))?;
    key.parse().map(Some).map_err(|error: String| invalid(&error))
}

/// Parses `Idempotency-Key-Age`: the time since the client first sent a request with this key.
fn parse_key_age(headers: &HeaderMap) -> Result<Duration, Problem> {
    let mut values = headers.get_all(IDEMPOTENCY_KEY_AGE).iter();
    let Some(age) = values.next() else {
        return Ok(Duration::ZERO);
    };
    let seconds: Option<u32> = age.to_str().ok().and_then(parse_digits);
    match (seconds, values.next()) {
        (Some(seconds), None) => Ok(Duration::from_secs(seconds.into())),
        _ => Err(Problem::new(
            Code::InvalidHeader,
            "Idempotency-Key-Age: expected a single integer number of seconds",
        )),
    }
}
