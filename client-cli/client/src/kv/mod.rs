//! Key-value operations: `/v1/kv/{key}` and `/v1/compact`.
//!
//! A key is 1..=16384 bytes of UTF-8 and may contain slashes. A value is up to 1.5 MiB of
//! arbitrary bytes. The store's revision increases with every change to its data, and a key's
//! revision is that of its last write. Past revisions stay readable until they are compacted.

use std::time::Duration;

use bytes::Bytes;
use hearthdb_api::headers::{HEARTH_EXPIRES_IN, HEARTH_SESSION, HEARTH_VERSION, etag_revision};
use hearthdb_api::kv::CompactRequest;
pub use hearthdb_api::kv::{CompactResponse, DeletePrefixResponse, PutResponse};
pub use hearthdb_store::backend::Condition;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};

use crate::client::{Call, Client};
use crate::connection::HttpResponse;
use crate::error::{Code, Error, none_if};
use crate::idempotency::{IdempotencyKey, WriteResult};
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;
#[doc(hidden)]
pub use crate::wire::store_revision;
use crate::wire::{format_ms, parse_ms};

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Includes every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// Reads the node's local state if that provably includes every write acknowledged more than
    /// this long ago. Otherwise falls back to a linearizable read.
    MaxStaleness(Duration),
    /// Reads the node's local state immediately. The result may be stale.
    Local,
}

/// Options for a put. By default the write is unconditional, has no TTL, and is not retried after
/// an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PutOptions {
    /// The media type to store with the value.
    pub content_type: Option<String>,
    /// The key's TTL, from 1 ms to 100 years, rounded up to milliseconds. `None` means no expiry
    /// and removes any previous TTL or session, unless `keep_expiry` is set.
    pub ttl: Option<Duration>,
    /// Whether the key keeps its expiry time or session. A missing key is created without either.
    /// Together with `ttl`, the write fails with 400 `invalid_parameter`.
    pub keep_expiry: bool,
    /// A precondition. If it does not hold, the write fails with 412 `precondition_failed`.
    pub only_if: Option<Condition>,
    /// Makes the write safe to retry.
    pub idempotency_key: Option<IdempotencyKey>,
}

/// Options for a delete. By default the delete is unconditional and is not retried after an unknown
/// outcome.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteOptions {
    /// A precondition. If it does not hold, the delete fails with 412 `precondition_failed`.
    pub only_if: Option<Condition>,
    /// Makes the delete safe to retry.
    pub idempotency_key: Option<IdempotencyKey>,
}

/// The value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The stored bytes.
    pub bytes: Bytes,
    /// The stored media type, or `None` if the server sent none.
    pub content_type: Option<String>,
    /// The revision of the key's last write.
    pub revision: u64,
    /// Number of writes to the key since it was created, starting at 1. It is 0 if the server sent
    /// none.
    pub version: u64,
    /// Time until the key expires, or `None` if it has no TTL.
    pub expires_in: Option<Duration>,
    /// The session that the key is attached to, if any.
    pub session: Option<u64>,
}

impl Client {
    /// Returns the value of `key`, or `None` if the key does not exist.
    pub async fn kv_get(
        &self,
        key: &str,
        consistency: Consistency,
    ) -> Result<Option<Value>, Error> {
        Ok(self.get_value(key, None, consistency).await?.0)
    }

    /// Returns the value that `key` had at `revision`, or `None` if the key did not exist then.
    ///
    /// If the revision is not available, returns [`Error::Api`] with the code `compacted` or
    /// `future_revision`, and the range of readable revisions.
    pub async fn kv_get_at(
        &self,
        key: &str,
        revision: u64,
        consistency: Consistency,
    ) -> Result<Option<Value>, Error> {
        Ok(self.get_value(key, Some(revision), consistency).await?.0)
    }

    /// Returns the value of `key`, and the revision of the store that was read.
    pub(crate) async fn get_value(
        &self,
        key: &str,
        revision: Option<u64>,
        consistency: Consistency,
    ) -> Result<(Option<Value>, Option<u64>), Error> {
        let query = Query::new(resource_path("/v1/kv", "key", key)?);
        let query = consistency.add_to_query(query.with_optional("revision", revision));
        let response = match self.call(Call::get(RequestKind::Read, query.finish())).await {
            Err(Error::Api(problem)) if problem.has_code(Code::KeyNotFound) => {
                return Ok((None, problem.store_revision));
            }
            result => result?,
        };
        let value = Value {
            revision: parse_etag_revision(&response)?,
            version: response.header(&HEARTH_VERSION).parse().unwrap_or_default(),
            content_type: Some(response.content_type().to_owned()).filter(|text| !text.is_empty()),
            expires_in: parse_ms(response.header(&HEARTH_EXPIRES_IN)),
            session: response.header(&HEARTH_SESSION).parse().ok(),
            bytes: response.body,
        };
        Ok((Some(value), store_revision(&response.headers)))
    }

    /// Sets `key` to `bytes`.
    ///
    /// If the precondition fails, returns [`Error::Api`] with the code `precondition_failed` and
    /// the key's [`current_revision`](crate::error::Problem::current_revision).
    pub async fn kv_put(
        &self,
        key: &str,
        bytes: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<WriteResult<PutResponse>, Error> {
        let path = Query::new(resource_path("/v1/kv", "key", key)?)
            .with_optional("ttl", options.ttl.map(format_ms))
            .with_flag("keep_expiry", options.keep_expiry);
        let mut call = Call::write(Method::PUT, path.finish(), options.idempotency_key.as_ref());
        call = with_precondition(call, options.only_if)?;
        if let Some(content_type) = &options.content_type {
            call = call.header(CONTENT_TYPE, content_type)?;
        }
        call.body = bytes.into();
        self.write(call).await
    }

    /// Deletes `key`. Returns the revision of the delete, or `None` if the key did not exist.
    ///
    /// If the precondition fails, returns [`Error::Api`] with the code `precondition_failed` and
    /// the key's [`current_revision`](crate::error::Problem::current_revision).
    pub async fn kv_delete(
        &self,
        key: &str,
        options: &DeleteOptions,
    ) -> Result<Option<u64>, Error> {
        let path = resource_path("/v1/kv", "key", key)?;
        let call = Call::write(Method::DELETE, path, options.idempotency_key.as_ref());
        let call = self.with_fences(with_precondition(call, options.only_if)?)?;
        let revision = |response: HttpResponse| {
            store_revision(&response.headers)
                .ok_or_else(|| response.protocol_error("Hearth-Revision is missing".to_owned()))
        };
        none_if(Code::KeyNotFound, self.call(call).await)?.map(revision).transpose()
    }

    /// Atomically deletes all keys with `prefix`. Fails with 413 `prefix_too_large` if there are
    /// more than the server's limit. Returns [`Error::Usage`] for an empty `prefix`, which would
    /// match all keys.
    pub async fn kv_delete_prefix(
        &self,
        prefix: &str,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<DeletePrefixResponse, Error> {
        if prefix.is_empty() {
            return Err(Error::Usage("the prefix must not be empty".to_owned()));
        }
        let path = Query::new("/v1/kv").with("prefix", prefix).finish();
        self.call(self.with_fences(Call::write(Method::DELETE, path, idempotency_key))?)
            .await?
            .json()
    }

    /// Discards the history before `revision` on every node. Requires the admin role. Succeeds
    /// without effect if that history is already gone. Fails with 400 `future_revision` if the
    /// revision does not exist yet, and with 409 `history_held` during a [hold](Client::hold_history).
    pub async fn compact(&self, revision: u64) -> Result<CompactResponse, Error> {
        self.send_compaction(&CompactRequest { revision, override_hold: false }).await
    }

    /// Like [`Client::compact`], but also discards history that is held, which fires an alert.
    pub async fn compact_overriding_hold(&self, revision: u64) -> Result<CompactResponse, Error> {
        self.send_compaction(&CompactRequest { revision, override_hold: true }).await
    }

    async fn send_compaction(&self, request: &CompactRequest) -> Result<CompactResponse, Error> {
        let call = Call {
            // Repeating a compaction has no effect, so it needs no idempotency key.
            kind: RequestKind::IdempotentWrite,
            ..Call::write(Method::POST, "/v1/compact", None).json(request)?
        };
        self.call(call).await?.json()
    }
}

impl Consistency {
    /// Adds the query parameter for this level, unless it is the server's default.
    #[doc(hidden)]
    pub fn add_to_query(self, query: Query) -> Query {
        match self {
            Self::Linearizable => query,
            Self::MaxStaleness(max_staleness) => {
                query.with("max_staleness", format_ms(max_staleness))
            }
            Self::Local => query.with("consistency", "local"),
        }
    }
}

fn with_precondition(call: Call, condition: Option<Condition>) -> Result<Call, Error> {
    match condition {
        None => Ok(call),
        Some(Condition::Absent) => call.header(IF_NONE_MATCH, "*"),
        Some(Condition::Exists) => call.header(IF_MATCH, "*"),
        Some(Condition::Revision(revision)) => call.header(IF_MATCH, &format!("\"{revision}\"")),
    }
}

/// Parses the revision from the `ETag` header.
fn parse_etag_revision(response: &HttpResponse) -> Result<u64, Error> {
    let etag = response.header(&ETAG);
    etag_revision(etag)
        .ok_or_else(|| response.protocol_error(format!("the ETag is not a revision: {etag:?}")))
}

#[cfg(test)]
mod tests;
