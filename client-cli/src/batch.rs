//! Many operations in one request, each with a fate of its own: `POST /v1/batch`.
//!
//! A request costs much more than the write in it, so this is how to write a lot. It is no transaction: for all or nothing
//! there is [`txn`](crate::txn).
//!
//! ```no_run
//! # async fn example(client: hearth_cli::client::Client) -> Result<(), hearth_cli::error::Error> {
//! use hearth_cli::batch::Operation;
//! use hearth_cli::idempotency::IdempotencyKey;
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
use hyper::Method;
use hyper::header::HeaderValue;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::client::{Call, Client, IDEMPOTENCY_KEY_AGE, REPEAT_MAX};
use crate::connection::Answer;
use crate::error::{Error, Outcome};
use crate::idempotency::IdempotencyKey;
use crate::kv::Condition;
use crate::retry::{self, Kind};
use crate::wire::{Base64, ms_text};

/// As many operations as a node takes at once.
pub const OPERATIONS_MAX: usize = 1000;
/// As many bytes of JSON or CBOR as it takes.
pub const BODY_BYTES_MAX: usize = 4 << 20;

/// One operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Operation(Json);

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "op", rename_all = "lowercase")]
enum Json {
    Put {
        key: String,
        value: Base64,
        #[serde(skip_serializing_if = "Option::is_none")]
        content_type: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
        #[serde(flatten)]
        only_if: OnlyIf,
    },
    Delete {
        key: String,
        #[serde(flatten)]
        only_if: OnlyIf,
    },
    Add {
        key: String,
        by: i64,
        #[serde(flatten)]
        only_if: OnlyIf,
    },
    Age {
        name: String,
        age: u8,
    },
    Get {
        key: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
struct OnlyIf {
    #[serde(skip_serializing_if = "Option::is_none")]
    exists: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
}

/// What became of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum Done {
    /// It was not done, or nobody knows.
    Failed {
        /// The HTTP status that it would have been answered with alone.
        status: u16,
        /// The stable word for what happened.
        code: String,
        /// What exactly.
        detail: String,
        /// Whether the same operation may succeed later.
        retryable: bool,
        /// Whether it may have been applied.
        outcome: Outcome,
    },
    /// A key was read.
    Read {
        /// The revision that last wrote it.
        revision: u64,
        /// The revision that created it.
        created_revision: u64,
        /// The media type that it was written with.
        content_type: Option<String>,
        /// Until it goes away by itself; `None`: it stays.
        #[serde(rename = "expires_in_ms", with = "crate::wire::ms")]
        expires_in: Option<Duration>,
        /// The value.
        #[serde(with = "crate::wire::base64")]
        value: Bytes,
    },
    /// A write was applied.
    Written {
        /// Its revision.
        revision: u64,
        /// The sum, of an add.
        result: Option<i64>,
        /// Whether it had been applied before, under the same idempotency key.
        replayed: bool,
    },
}

#[derive(Serialize)]
struct Request<'a> {
    operations: &'a [Operation],
}

#[derive(Deserialize)]
struct Results {
    results: Vec<Done>,
}

impl Operation {
    /// Sets a key, whatever it holds.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        let (key, value) = (key.into(), Base64(value.into()));
        Self(Json::Put {
            key,
            value,
            content_type: None,
            ttl: None,
            session: None,
            only_if: OnlyIf::default(),
        })
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<String>) -> Self {
        Self(Json::Delete { key: key.into(), only_if: OnlyIf::default() })
    }

    /// Adds to a key that is a number.
    pub fn add(key: impl Into<String>, by: i64) -> Self {
        Self(Json::Add { key: key.into(), by, only_if: OnlyIf::default() })
    }

    /// Appends an age to a list.
    pub fn age(name: impl Into<String>, age: u8) -> Self {
        Self(Json::Age { name: name.into(), age })
    }

    /// Reads a key.
    pub fn get(key: impl Into<String>) -> Self {
        Self(Json::Get { key: key.into() })
    }

    /// Only if this holds of the key. Means nothing for ages and reads.
    #[must_use]
    pub fn only_if(mut self, condition: Condition) -> Self {
        if let Json::Put { only_if, .. } | Json::Delete { only_if, .. } | Json::Add { only_if, .. } =
            &mut self.0
        {
            *only_if = match condition {
                Condition::Absent => OnlyIf { exists: Some(false), revision: None },
                Condition::Exists => OnlyIf { exists: Some(true), revision: None },
                Condition::Revision(revision) => OnlyIf { exists: None, revision: Some(revision) },
            };
        }
        self
    }

    /// Has a key that is put go away by itself after that time. Means nothing for anything else.
    #[must_use]
    pub fn ttl(mut self, time: Duration) -> Self {
        if let Json::Put { ttl, .. } = &mut self.0 {
            *ttl = Some(ms_text(time));
        }
        self
    }

    /// Attaches the key of a put to a session, so that it is deleted when the session ends. The server rejects a put
    /// that also has a TTL. Has no effect on other operations.
    #[must_use]
    pub fn session(mut self, id: u64) -> Self {
        if let Json::Put { session, .. } = &mut self.0 {
            *session = Some(id);
        }
        self
    }

    /// Keeps a media type with a key that is put. Means nothing for anything else.
    #[must_use]
    pub fn content_type(mut self, media_type: impl Into<String>) -> Self {
        if let Json::Put { content_type, .. } = &mut self.0 {
            *content_type = Some(media_type.into());
        }
        self
    }
}

impl Done {
    /// What is known of an operation after it was sent once more, and came to `now`.
    fn or(self, now: Self) -> Self {
        let is_unknown = matches!(&self, Self::Failed { outcome: Outcome::Unknown, .. });
        match (self.is_open(), is_unknown) {
            (false, _) => self,
            (true, true) => now.doubted(),
            (true, false) => now,
        }
    }

    /// The same when an answer before this one was lost: that nothing was applied now says nothing of then.
    fn doubted(self) -> Self {
        match self {
            Self::Failed { status, code, detail, retryable: true, .. } => {
                Self::Failed { status, code, detail, retryable: true, outcome: Outcome::Unknown }
            }
            other => other,
        }
    }

    /// Whether the same operation, under the same idempotency key, may come to something else.
    pub fn is_open(&self) -> bool {
        matches!(self, Self::Failed { retryable, outcome, .. } if *retryable || *outcome == Outcome::Unknown)
    }
}

impl Client {
    /// Does all of `operations`, at most [`OPERATIONS_MAX`], and gives what became of each, in their order. Those on the same key
    /// are done in that order.
    ///
    /// With an idempotency key the request is sent again as long as an operation may still succeed and the time is not up; each
    /// is applied once.
    ///
    /// # Errors
    /// When the whole request is refused, or nothing is known about it.
    pub async fn batch(
        &self,
        operations: &[Operation],
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<Vec<Done>, Error> {
        let began = Instant::now();
        let deadline = began + self.options().request_timeout.min(REPEAT_MAX);
        let mut known: Option<Vec<Done>> = None;
        // Whether an answer was lost: writes that it told of may have been applied.
        let mut is_lost = false;
        for failures in 1.. {
            let call = self.with_fences(request(operations, idempotency_key, false)?)?;
            let mut call =
                Call { kind: if idempotency_key.is_some() { Kind::Batch } else { Kind::Write }, ..call };
            if failures > 1 {
                // Rounded up.
                call.headers.insert(IDEMPOTENCY_KEY_AGE, HeaderValue::from(began.elapsed().as_secs() + 1));
            }
            let answered =
                self.call_until(call, deadline).await.and_then(|answer| results(&answer, operations.len()));
            let pause = retry::pause(failures, rand::random());
            let is_last = idempotency_key.is_none() || Instant::now() + pause >= deadline;
            match answered {
                Ok(results) => {
                    let results = results.into_iter().map(|done| if is_lost { done.doubted() } else { done });
                    let results: Vec<Done> = match known {
                        Some(known) => {
                            known.into_iter().zip(results).map(|(before, now)| before.or(now)).collect()
                        }
                        None => results.collect(),
                    };
                    if is_last || !results.iter().any(Done::is_open) {
                        return Ok(results);
                    }
                    known = Some(results);
                }
                Err(error) => {
                    let is_unknown = error.outcome() == Outcome::Unknown;
                    if is_last || !is_unknown {
                        // What was answered before says more of each.
                        return known.ok_or(error);
                    }
                    is_lost = true;
                    self.prefer((self.preferred() + 1) % self.endpoints().len());
                }
            }
            sleep(pause).await;
        }
        Ok(known.unwrap_or_default())
    }
}

/// The body of a request for `operations`, in `application/cbor`.
///
/// # Errors
/// [`Error::Usage`] when they cannot be written so.
pub fn to_cbor(operations: &[Operation]) -> Result<Vec<u8>, Error> {
    cbor4ii::serde::to_vec(Vec::new(), &Request { operations })
        .map_err(|error| Error::Usage(format!("this cannot be sent as CBOR: {error}")))
}

/// The request for `operations`: CBOR unless `is_json`.
pub(crate) fn request(
    operations: &[Operation],
    idempotency_key: Option<&IdempotencyKey>,
    is_json: bool,
) -> Result<Call, Error> {
    let call = Call::write(Method::POST, "/v1/batch", idempotency_key);
    if is_json { call.json(&Request { operations }) } else { call.cbor(to_cbor(operations)?) }
}

fn results(answer: &Answer, operations: usize) -> Result<Vec<Done>, Error> {
    let Results { results } = answer.json()?;
    match results.len() == operations {
        true => Ok(results),
        false => Err(answer.unexpected(format!("{} results for {operations} operations", results.len()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::responder::{Reply, Responder};

    #[test]
    fn as_a_node_reads_it() {
        let operations = [
            Operation::put("a", "x").ttl(Duration::from_secs(1)).only_if(Condition::Absent),
            Operation::delete("a").only_if(Condition::Revision(7)),
            Operation::add("n", -1),
            Operation::age("Ada", 36),
            Operation::get("a"),
        ];
        assert_eq!(
            serde_json::to_string(&Request { operations: &operations }).unwrap(),
            r#"{"operations":[{"op":"put","key":"a","value":"eA==","ttl":"1000ms","exists":false},{"op":"delete","key":"a","revision":7},{"op":"add","key":"n","by":-1},{"op":"age","name":"Ada","age":36},{"op":"get","key":"a"}]}"#
        );
    }

    #[tokio::test]
    async fn a_batch_is_sent_and_received_as_cbor() {
        let json = serde_json::json!({"results": [{"status": 200, "revision": 5, "replayed": false}]});
        let cbor = cbor4ii::serde::to_vec(Vec::new(), &json).unwrap();
        let headers = vec!["content-type: application/cbor".to_owned()];
        let responder = Responder::start(vec![Reply::Answer("200 OK", headers, cbor)]).await;
        let client = responder.client();
        let operations = [Operation::put("a", vec![0, 255])];
        let written = [Done::Written { revision: 5, result: None, replayed: false }];
        assert_eq!(client.batch(&operations, None).await.unwrap(), written);
        let asked = responder.asked();
        let binary = asked[0].body.windows(2).any(|pair| pair == [0, 255]);
        assert!(binary && asked[0].headers.contains(&"content-type: application/cbor".to_owned()));
    }

    #[test]
    fn what_is_known_stays_known() {
        let failed = |retryable, outcome| Done::Failed {
            status: 503,
            code: String::new(),
            detail: String::new(),
            retryable,
            outcome,
        };
        let written = Done::Written { revision: 5, result: None, replayed: false };
        let (open, unknown) = (failed(true, Outcome::NotApplied), failed(true, Outcome::Unknown));
        let refused = failed(false, Outcome::NotApplied);
        for (before, now, expected) in [
            (&written, &open, &written),
            (&refused, &written, &refused),
            (&open, &written, &written),
            (&open, &open, &open),
            (&unknown, &open, &unknown),
            (&unknown, &refused, &refused),
        ] {
            assert_eq!(before.clone().or(now.clone()), *expected, "{before:?}, then {now:?}");
        }
    }

    #[test]
    fn results_are_told_apart() {
        let answer = r#"{"results":[
            {"status":201,"revision":5,"replayed":false},
            {"status":200,"revision":6,"result":-1,"replayed":true},
            {"status":200,"revision":5,"created_revision":5,"content_type":null,"expires_in_ms":900,"value":"eA=="},
            {"status":503,"code":"no_leader","detail":"d","retryable":true,"outcome":"not_applied"}
        ]}"#;
        let Results { results } = serde_json::from_str(answer).unwrap();
        assert_eq!(results[0], Done::Written { revision: 5, result: None, replayed: false });
        assert_eq!(results[1], Done::Written { revision: 6, result: Some(-1), replayed: true });
        assert!(matches!(&results[2], Done::Read { value, .. } if value == "x"));
        assert_eq!(results.iter().map(Done::is_open).collect::<Vec<_>>(), [false, false, false, true]);
    }
}
