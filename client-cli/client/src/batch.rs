//! Batches of independent operations in one request: `POST /v1/batch`.
//!
//! A request costs much more than the write that it carries, so use batches for bulk writes. A
//! batch is not atomic. For all-or-nothing semantics, use [`txn`](crate::txn).
//!
//! ```no_run
//! # use hearth_client::{client::Client, error::Error};
//! # async fn example(client: Client) -> Result<(), Error> {
//! use hearth_client::batch::Operation;
//! use hearth_client::idempotency::IdempotencyKey;
//!
//! let operations = [Operation::put("a", "1"), Operation::add("visits", 1), Operation::get("b")];
//! for result in client.batch(&operations, Some(&IdempotencyKey::random())).await? {
//!     println!("{result:?}");
//! }
//! # Ok(())
//! # }
//! ```

use std::time::Duration;

use bytes::Bytes;
use hearthdb_api::batch::BatchResponse;
pub use hearthdb_api::batch::{BODY_BYTES_MAX, BatchOpResult, OPERATIONS_MAX};
use hearthdb_api::headers::IDEMPOTENCY_KEY_AGE;
use hyper::Method;
use hyper::header::HeaderValue;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::client::{Call, Client, RETRY_WINDOW};
use crate::connection::HttpResponse;
use crate::error::{Error, Outcome};
use crate::idempotency::IdempotencyKey;
use crate::kv::Condition;
use crate::retry::{self, RequestKind};
use crate::txn::Op;
use crate::wire::format_ms;

/// An operation in a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Operation {
    #[serde(flatten)]
    body: Body,
    #[serde(skip_serializing_if = "Option::is_none")]
    exists: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idempotency_key: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
enum Body {
    Key(Op),
    Age { op: &'static str, name: String, age: u8 },
}

#[derive(Serialize)]
struct BatchRequest<'a> {
    operations: &'a [Operation],
}

impl Operation {
    fn new(body: Body) -> Self {
        Self { body, exists: None, revision: None, idempotency_key: None }
    }

    /// Sets a key unconditionally.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::new(Body::Key(Op::put(key.into(), value.into(), None, None, None)))
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::new(Body::Key(Op::Delete { key: key.into() }))
    }

    /// Adds `by` to the integer value of a key.
    pub fn add(key: impl Into<String>, by: i64) -> Self {
        let key = key.into();
        Self::new(Body::Key(Op::add(key, by)))
    }

    /// Appends an age to a list.
    pub fn append_age(name: impl Into<String>, age: u8) -> Self {
        Self::new(Body::Age { op: "age", name: name.into(), age })
    }

    /// Reads a key.
    pub fn get(key: impl Into<String>) -> Self {
        Self::new(Body::Key(Op::Get { key: key.into() }))
    }

    /// Applies the operation only if the key satisfies `condition`. Has no effect on age appends
    /// and reads.
    #[must_use]
    pub fn only_if(mut self, condition: Condition) -> Self {
        if let Body::Key(Op::Put { .. } | Op::Delete { .. } | Op::Add { .. }) = self.body {
            (self.exists, self.revision) = match condition {
                Condition::Absent => (Some(false), None),
                Condition::Exists => (Some(true), None),
                Condition::Revision(revision) => (None, Some(revision)),
            };
        }
        self
    }

    /// Gives a write its own idempotency key, instead of the one that the server derives from the key
    /// of the request.
    #[must_use]
    pub fn idempotency_key(mut self, key: &IdempotencyKey) -> Self {
        self.idempotency_key = Some(key.as_str().to_owned());
        self
    }

    /// Sets the TTL of a put. Has no effect on other operations.
    #[must_use]
    pub fn ttl(mut self, duration: Duration) -> Self {
        if let Body::Key(Op::Put { ttl, .. }) = &mut self.body {
            *ttl = Some(format_ms(duration));
        }
        self
    }

    /// Attaches the key of a put to a session, so that it is deleted when the session ends. The
    /// server rejects a put that also has a TTL. Has no effect on other operations.
    #[must_use]
    pub fn session(mut self, id: u64) -> Self {
        if let Body::Key(Op::Put { session, .. }) = &mut self.body {
            *session = Some(id);
        }
        self
    }

    /// Sets the media type of a put. Has no effect on other operations.
    #[must_use]
    pub fn content_type(mut self, media_type: impl Into<String>) -> Self {
        if let Body::Key(Op::Put { content_type, .. }) = &mut self.body {
            *content_type = Some(media_type.into());
        }
        self
    }
}

/// The server rejects the operations and fields that only a transaction supports.
impl From<Op> for Operation {
    fn from(op: Op) -> Self {
        Self::new(Body::Key(op))
    }
}

/// Combines an earlier result with the result of a retry.
fn merge_retry(previous: BatchOpResult, retried: BatchOpResult) -> BatchOpResult {
    let is_unknown = matches!(&previous, BatchOpResult::Failed { outcome: Outcome::Unknown, .. });
    match (previous.is_inconclusive(), is_unknown) {
        (false, _) => previous,
        (true, true) => with_unknown_outcome(retried),
        (true, false) => retried,
    }
}

/// Marks a retryable failure as having an unknown outcome. Used when an earlier response was
/// lost, because that attempt may have been applied.
fn with_unknown_outcome(mut result: BatchOpResult) -> BatchOpResult {
    if let BatchOpResult::Failed { retryable: true, outcome, .. } = &mut result {
        *outcome = Outcome::Unknown;
    }
    result
}

impl Client {
    /// Executes up to [`OPERATIONS_MAX`] operations and returns their results in order. Operations
    /// on the same key are applied in order. The request must fit into [`BODY_BYTES_MAX`], with its
    /// values in Base64.
    ///
    /// With an idempotency key, the request is retried until no operation can still succeed or the
    /// timeout elapses. Each operation is applied at most once.
    ///
    /// # Errors
    /// The whole request is rejected, or its outcome is unknown.
    pub async fn batch(
        &self,
        operations: &[Operation],
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<Vec<BatchOpResult>, Error> {
        let started = Instant::now();
        let deadline = started + self.options().request_timeout.min(RETRY_WINDOW);
        let mut known_results: Option<Vec<BatchOpResult>> = None;
        // Whether a response was lost, in which case its writes may have been applied.
        let mut is_response_lost = false;
        for attempt_number in 1.. {
            let call = self.with_fences(build_request(operations, idempotency_key)?)?;
            let mut call = Call {
                kind: if idempotency_key.is_some() {
                    RequestKind::Batch
                } else {
                    RequestKind::Write
                },
                ..call
            };
            if attempt_number > 1 {
                // Round up to whole seconds.
                call.headers.insert(
                    IDEMPOTENCY_KEY_AGE,
                    HeaderValue::from(started.elapsed().as_secs() + 1),
                );
            }
            let attempt = self
                .call_until(call, deadline)
                .await
                .and_then(|response| parse_results(&response, operations.len()));
            let backoff = retry::backoff_delay(attempt_number, rand::random());
            let is_last = idempotency_key.is_none() || Instant::now() + backoff >= deadline;
            match attempt {
                Ok(mut results) => {
                    if is_response_lost {
                        results = results.into_iter().map(with_unknown_outcome).collect();
                    }
                    if let Some(known_results) = known_results {
                        let pairs = known_results.into_iter().zip(results);
                        results =
                            pairs.map(|(before, retried)| merge_retry(before, retried)).collect();
                    }
                    if is_last || !results.iter().any(BatchOpResult::is_inconclusive) {
                        return Ok(results);
                    }
                    known_results = Some(results);
                }
                Err(error) => {
                    let is_unknown = error.outcome() == Outcome::Unknown;
                    if is_last || !is_unknown {
                        // Prefer the per-operation results of an earlier response to this error.
                        return known_results.ok_or(error);
                    }
                    is_response_lost = true;
                }
            }
            sleep(backoff).await;
        }
        Ok(known_results.unwrap_or_default())
    }
}

/// Builds the request for `operations`.
#[doc(hidden)]
pub fn build_request(
    operations: &[Operation],
    idempotency_key: Option<&IdempotencyKey>,
) -> Result<Call, Error> {
    Call::write(Method::POST, "/v1/batch", idempotency_key).json(&BatchRequest { operations })
}

fn parse_results(response: &HttpResponse, operations: usize) -> Result<Vec<BatchOpResult>, Error> {
    let BatchResponse { results } = response.json()?;
    if results.len() == operations {
        Ok(results)
    } else {
        Err(response
            .protocol_error(format!("{} results for {operations} operations", results.len())))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::mock_server::{MockServer, json};

    const WRITTEN: BatchOpResult =
        BatchOpResult::Written { status: 200, revision: 5, result: None, replayed: false };

    #[test]
    fn serializes_operations_as_json() {
        let operations = [
            Operation::put("a", "x").ttl(Duration::from_secs(1)).only_if(Condition::Absent),
            Operation::delete("a").only_if(Condition::Revision(7)),
            Operation::add("n", -1),
            Operation::append_age("Ada", 36),
            Operation::get("a"),
        ];
        assert_eq!(
            serde_json::to_string(&BatchRequest { operations: &operations }).unwrap(),
            r#"{"operations":[{"op":"put","key":"a","value":"eA==","ttl":"1000ms","exists":false},{"op":"delete","key":"a","revision":7},{"op":"add","key":"n","by":-1},{"op":"age","name":"Ada","age":36},{"op":"get","key":"a"}]}"#
        );
    }

    #[tokio::test]
    async fn sends_binary_values_as_base64() {
        let written = json(r#"{"results":[{"status":200,"revision":5,"replayed":false}]}"#);
        let server = MockServer::start(vec![written]).await;
        let operations = [Operation::put("a", vec![0, 255])];
        assert_eq!(server.client().batch(&operations, None).await.unwrap(), [WRITTEN]);
        let body = &server.requests()[0].body;
        assert_eq!(body, br#"{"operations":[{"op":"put","key":"a","value":"AP8="}]}"#);
    }

    #[test]
    fn retry_preserves_conclusive_results() {
        let failed = |retryable, outcome| BatchOpResult::Failed {
            index: None,
            status: 503,
            code: "".into(),
            detail: String::new(),
            retryable,
            outcome,
        };
        let (retryable_failure, unknown) =
            (failed(true, Outcome::NotApplied), failed(true, Outcome::Unknown));
        let rejected = failed(false, Outcome::NotApplied);
        for (before, now, expected) in [
            (&WRITTEN, &retryable_failure, &WRITTEN),
            (&rejected, &WRITTEN, &rejected),
            (&retryable_failure, &WRITTEN, &WRITTEN),
            (&retryable_failure, &retryable_failure, &retryable_failure),
            (&unknown, &retryable_failure, &unknown),
            (&unknown, &rejected, &rejected),
        ] {
            assert_eq!(
                merge_retry(before.clone(), now.clone()),
                *expected,
                "{before:?}, then {now:?}"
            );
        }
    }

    #[test]
    fn deserializes_each_result_variant() {
        let response = r#"{"results":[
            {"status":200,"revision":5,"replayed":false},
            {"status":200,"revision":6,"result":-1,"replayed":true},
            {"status":200,"revision":5,"created_revision":5,"content_type":null,"expires_in_ms":900,"value":"eA=="},
            {"status":503,"code":"no_leader","detail":"d","retryable":true,"outcome":"not_applied"}
        ]}"#;
        let BatchResponse { results } = serde_json::from_str(response).unwrap();
        assert_eq!(results[0], WRITTEN);
        assert_eq!(
            results[1],
            BatchOpResult::Written { status: 200, revision: 6, result: Some(-1), replayed: true }
        );
        assert_matches!(&results[2], BatchOpResult::Read { value: Some(value), .. } if value.0 == "x");
        assert_eq!(
            results.iter().map(BatchOpResult::is_inconclusive).collect::<Vec<_>>(),
            [false, false, false, true]
        );
    }
}
