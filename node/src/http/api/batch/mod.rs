//! `POST /v1/batch`: many operations in one request, each with a fate of its own.
//!
//! **Idea.** A request costs a node several times what the write in it does. Here up to a thousand operations share one. Writes
//! that depend on nothing share entries of the log, all others go to the leader together, which proposes them as one round, and
//! reads share one proof that this node is up to date. Operations on the same key are done one after the other, in their
//! order; all others at once.
//!
//! It is no transaction: what one operation came to says nothing of the others. For all or nothing there is
//! [`txn`](crate::http::api::txn).

mod results;
mod work;

use std::collections::BTreeSet;

use axum::body::Body;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hearth_raft::{Expect, IdempotencyKey, Op, TxnOp};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::http::answer::data_headers;
use crate::http::api::batch::results::Results;
use crate::http::api::batch::work::{On, Task, Work};
use crate::http::api::kv::TimeToLive;
use crate::http::api::txn::{self, Base64Text};
use crate::http::app::pacer::Cost;
use crate::http::format::{Format, read_cbor, read_json};
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{Received, Whole, json_text, receive};
use crate::http::request::caller::Caller;
use crate::http::request::operation::{Binary, BoundedList, Fields};
use crate::http::request::parameters::no_query;
use crate::http::request::write::{WriteHeaders, WriteOptions};
use crate::http::request::{RequestHead, path};

/// Operations in one request.
const OPERATIONS_MAX: usize = 1000;
/// Bytes of the body.
const BODY_BYTES_MAX: usize = 4 * 1024 * 1024;

errors!(ApplyErrors: InvalidParameter, InvalidHeader, InvalidBody, InvalidAge, BodyTooLarge, KeyTooLong, Overloaded);

/// What to do.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Batch)]
#[serde(deny_unknown_fields)]
pub(crate) struct Request {
    /// Each is done or fails by itself. Those on the same key are done in this order.
    #[schema(value_type = Vec<OperationJson>, min_items = 1, max_items = 1000)]
    operations: BoundedList<OperationJson, OPERATIONS_MAX>,
}

/// One operation. `exists` and `revision` say what must hold of the key before it; only one of them may be given.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = BatchOperation)]
#[serde(tag = "op", rename_all = "lowercase", try_from = "Fields")]
pub(crate) enum OperationJson {
    /// Writes a key; exactly one of `value` and `text`.
    Put {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
        /// Any bytes: in base64, or as they are in CBOR.
        #[schema(inline, value_type = Option<Base64Text>)]
        value: Option<Binary>,
        text: Option<String>,
        /// A media type.
        #[schema(max_length = 256, pattern = "^[ -~]*$")]
        content_type: Option<String>,
        /// Like `30s`: the key goes away by itself after that time.
        #[schema(inline, value_type = Option<TimeToLive>)]
        ttl: Option<String>,
        /// The session to attach the key to: the key is deleted when the session ends. Not together with `ttl`.
        #[schema(value_type = Option<u64>, minimum = 1)]
        session: Option<Whole<u64>>,
        /// Whether the key exists.
        exists: Option<bool>,
        /// The revision that last wrote the key; 0 when it does not exist.
        #[schema(value_type = Option<u64>)]
        revision: Option<Whole<u64>>,
        /// As the header of this name, for this operation alone.
        #[schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$")]
        idempotency_key: Option<String>,
    },
    /// Deletes a key.
    Delete {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
        exists: Option<bool>,
        #[schema(value_type = Option<u64>)]
        revision: Option<Whole<u64>>,
        #[schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$")]
        idempotency_key: Option<String>,
    },
    /// Adds to a decimal integer of 64 bits; a key that does not exist counts as 0.
    Add {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
        #[serde(default)]
        #[schema(value_type = i64)]
        by: Whole<i64>,
        exists: Option<bool>,
        #[schema(value_type = Option<u64>)]
        revision: Option<Whole<u64>>,
        #[schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$")]
        idempotency_key: Option<String>,
    },
    /// Appends an age to the list of a name.
    Age {
        #[schema(min_length = 1, max_length = 256)]
        name: String,
        #[schema(value_type = u8, maximum = 150)]
        age: Whole<u8>,
        #[schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$")]
        idempotency_key: Option<String>,
    },
    /// Reads a key.
    Get {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
    },
}

impl TryFrom<Fields> for OperationJson {
    type Error = String;

    fn try_from(mut fields: Fields) -> Result<Self, String> {
        let operation = match fields.op.as_str() {
            "put" => Self::Put {
                key: fields.key()?,
                value: fields.value.take(),
                text: fields.text.take(),
                content_type: fields.content_type.take(),
                ttl: fields.ttl.take(),
                session: fields.session.take(),
                exists: fields.exists.take(),
                revision: fields.revision.take(),
                idempotency_key: fields.idempotency_key.take(),
            },
            "delete" => Self::Delete {
                key: fields.key()?,
                exists: fields.exists.take(),
                revision: fields.revision.take(),
                idempotency_key: fields.idempotency_key.take(),
            },
            "add" => Self::Add {
                key: fields.key()?,
                by: fields.by(),
                exists: fields.exists.take(),
                revision: fields.revision.take(),
                idempotency_key: fields.idempotency_key.take(),
            },
            "age" => Self::Age {
                name: fields.name()?,
                age: fields.age()?,
                idempotency_key: fields.idempotency_key.take(),
            },
            "get" => Self::Get { key: fields.key()? },
            _ => return Err(fields.unknown("`put`, `delete`, `add`, `age`, `get`")),
        };
        fields.end().map(|()| operation)
    }
}

/// Do many things at once
///
/// Up to 1,000 operations, each with its own conditions, idempotency key and result; the answer is 200 also when some of them
/// failed. With the header `Idempotency-Key` every write has a key of its own, made of that one and its place, so that the whole
/// request may be sent again.
///
/// Request and answer may both be CBOR (RFC 8949), with the same fields, and byte strings for what is base64 in JSON.
#[utoipa::path(
    post, path = "/v1/batch", tag = "keys", operation_id = "batch_apply",
    params(WriteHeaders),
    request_body(content((Request = "application/json"), (Request = "application/cbor")), description = "At most 4 MiB"),
    responses(
        (status = 200, description = "What became of each", content((Results = "application/json"), (Results = "application/cbor"))),
        ApplyErrors,
    ),
)]
pub(crate) async fn apply(
    caller: Caller,
    RequestHead { uri, headers, sent }: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    no_query(&uri)?;
    let mut options = WriteOptions::new(&caller, &headers, sent)?;
    let store = caller.store().await?;
    let Received { bytes, mut reservation } =
        receive(&caller, "body", &headers, body, BODY_BYTES_MAX).await?;
    let tasks = parse(Format::named(&headers, &CONTENT_TYPE), &bytes, options.key.as_ref())?;
    let touched = tasks.iter().enumerate().map(|(at, task)| (format!("operations[{at}]"), task.on.text()));
    caller.check(touched)?;

    if options.key.is_none() && !tasks.iter().any(|task| matches!(task.write, Some((_, Some(_))))) {
        options.reject_age()?;
    }

    store.buffers.grow(caller.name(), &mut reservation, tasks.len() * txn::OPERATION_BYTES).await?;

    let reads: Vec<&str> =
        tasks.iter().filter(|task| task.write.is_none()).map(|task| task.on.text()).collect();
    let read_bytes = txn::expected_read_bytes(store, &reads);
    if read_bytes > 0 {
        reservation.merge(
            store.buffers.reserve_read(caller.name(), txn::read_memory_bytes(read_bytes as u64)).await?,
        );
    }
    let attached =
        tasks.iter().filter(|task| matches!(task.write, Some((Op::PutInSession { .. }, _)))).count();
    caller
        .pace(Cost::of_bytes(read_bytes).max(Cost(tasks.len().max(attached * txn::SESSION_PUT_COST))))
        .await?;
    options.context.bulk = caller.is_bulk();
    let _permit = store.enter_batch(caller.name(), tasks.len()).await?;
    let work = Work::new(&caller, options, reservation, read_bytes);
    let results = Results { results: work.all(&tasks).await };
    let response = work.into_reservation().into_response(&results, Format::named(&headers, &ACCEPT))?;
    Ok((data_headers(store, store.revision()), response).into_response())
}

/// The operations in a body. `key` is for all of them that write and have none of their own.
fn parse(format: Format, body: &[u8], key: Option<&IdempotencyKey>) -> Result<Vec<Task>, Problem> {
    let request: Result<Request, String> = match format {
        Format::Json => read_json(json_text(body)?),
        Format::Cbor => read_cbor(body),
    };
    let request = request.map_err(|error| invalid(format!("body: not a batch: {error}")))?;
    match request.operations.count {
        0 => return Err(invalid("operations: there is none".to_owned())),
        1..=OPERATIONS_MAX => {}
        many => {
            let detail = format!("operations: {many} of at most {OPERATIONS_MAX}");
            return Err(Problem::new(Code::BodyTooLarge, detail));
        }
    }
    let mut keys = BTreeSet::new();
    let operations = request.operations.items.into_iter().enumerate();
    let tasks = operations.map(|(at, operation)| {
        let place = format!("operations[{at}]");
        let (on, write) = operation.checked(&place)?;
        let Some((op, own)) = write else { return Ok(Task { on, write: None }) };
        let key = match (own, key) {
            (Some(own), _) => Some(own),
            (None, Some(key)) => Some(key_of(key, at)),
            (None, None) => None,
        };
        if let Some(key) = key.as_ref().filter(|key| !keys.insert((*key).clone())) {
            return Err(invalid(format!("{place}: idempotency_key: {key:?} is there twice")));
        }
        let key =
            key.map(|key| key.parse().map_err(|error| invalid(format!("{place}: idempotency_key: {error}"))));
        Ok(Task { on, write: Some((op, key.transpose()?)) })
    });
    tasks.collect()
}

/// The idempotency key of the operation at this place, when the request has one.
fn key_of(key: &IdempotencyKey, at: usize) -> String {
    /// With a place behind it a longer one would be none.
    const CHARS_MAX: usize = 120;
    if key.as_str().len() <= CHARS_MAX {
        return format!("{}#{at}", key.as_str());
    }
    let digest = ring::digest::digest(&ring::digest::SHA256, key.as_str().as_bytes());
    format!("{}#{at}", BASE64_URL_SAFE_NO_PAD.encode(digest))
}

/// A write, and its own idempotency key.
type Write = (Op, Option<String>);

impl OperationJson {
    fn checked(self, place: &str) -> Result<(On, Option<Write>), Problem> {
        let as_txn = |op: txn::OpJson| op.checked(place);
        Ok(match self {
            Self::Put { key, value, text, content_type, ttl, session, exists, revision, idempotency_key } => {
                let expect = expect(place, exists, revision)?;
                let put = as_txn(txn::OpJson::Put { key, value, text, content_type, ttl, session })?;
                let TxnOp::Put { key, value, content_type, ttl_ms, session } = put else {
                    return Err(Problem::unexpected());
                };
                let (on, key) = (On::Key(key.clone()), key.into());
                let only_if: Vec<Expect> = expect.into_iter().collect();
                let op = match session {
                    Some(session) => Op::PutInSession { key, value, content_type, session, only_if },
                    None if ttl_ms.is_none() && only_if.is_empty() => Op::Put { key, value, content_type },
                    None => Op::PutWith { key, value, content_type, ttl_ms, only_if },
                };
                (on, Some((op, idempotency_key)))
            }
            Self::Delete { key, exists, revision, idempotency_key } => {
                let key = txn::checked_key(place, key)?;
                let on = On::Key(key.clone());
                let op = match expect(place, exists, revision)? {
                    None => Op::Delete { key: key.into() },
                    Some(expect) => Op::DeleteIf { key: key.into(), only_if: vec![expect] },
                };
                (on, Some((op, idempotency_key)))
            }
            Self::Add { key, by, exists, revision, idempotency_key } => {
                let key = txn::checked_key(place, key)?;
                let on = On::Key(key.clone());
                let only_if = expect(place, exists, revision)?.into_iter().collect();
                (on, Some((Op::Add { key, by: by.0, only_if }, idempotency_key)))
            }
            Self::Age { name, age: Whole(age), idempotency_key } => {
                let name = path::checked_name(&format!("{place}: name"), name)?;
                if u64::from(age) > u64::from(hearth_raft::AGE_YEARS_MAX) {
                    return Err(Problem::new(
                        Code::InvalidAge,
                        format!("{place}: age: {age}, more than 150"),
                    ));
                }
                (On::Ages(name.clone()), Some((Op::AgeAppend { name, age }, idempotency_key)))
            }
            Self::Get { key } => (On::Key(txn::checked_key(place, key)?), None),
        })
    }
}

fn expect(
    place: &str,
    exists: Option<bool>,
    revision: Option<Whole<u64>>,
) -> Result<Option<Expect>, Problem> {
    Ok(match (exists, revision) {
        (None, None) => None,
        (Some(true), None) => Some(Expect::Exists),
        (Some(false), None) | (None, Some(Whole(0))) => Some(Expect::Absent),
        (None, Some(Whole(revision))) => Some(Expect::Revisions(vec![revision])),
        (Some(_), Some(_)) => return Err(invalid(format!("{place}: only one of exists, revision"))),
    })
}

fn invalid(detail: String) -> Problem {
    Problem::new(Code::InvalidBody, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_become_writes_and_reads() {
        let body = r#"{"operations":[
            {"op":"put","key":"a","text":"x"},
            {"op":"put","key":"b","value":"AP8=","ttl":"1s","revision":7,"idempotency_key":"mine"},
            {"op":"delete","key":"a","exists":true},
            {"op":"add","key":"n","by":-2,"revision":0},
            {"op":"age","name":"Ada","age":36},
            {"op":"get","key":"a"}
        ]}"#;
        let key: IdempotencyKey = "all".parse().unwrap();
        let tasks = parse(Format::Json, body.as_bytes(), Some(&key)).unwrap();
        let keys: Vec<_> = tasks
            .iter()
            .map(|task| task.write.as_ref().map(|(_, key)| key.as_ref().unwrap().as_str()))
            .collect();
        assert_eq!(keys, [Some("all#0"), Some("mine"), Some("all#2"), Some("all#3"), Some("all#4"), None]);
        let ops: Vec<_> = tasks.iter().filter_map(|task| Some(&task.write.as_ref()?.0)).collect();
        assert!(matches!(ops[0], Op::Put { .. }));
        assert!(matches!(ops[1], Op::PutWith { only_if, .. } if *only_if == [Expect::Revisions(vec![7])]));
        assert!(matches!(ops[2], Op::DeleteIf { only_if, .. } if *only_if == [Expect::Exists]));
        assert!(matches!(ops[3], Op::Add { only_if, .. } if *only_if == [Expect::Absent]));
        assert!(matches!(ops[4], Op::AgeAppend { age: 36, .. }));
        assert_eq!(tasks[0].on, tasks[5].on);
    }

    #[test]
    fn cbor_is_taken_as_json_is() {
        use cbor4ii::core::Value::{Array, Bytes, Integer, Map, Text};

        let text = |text: &str| Text(text.to_owned());
        let put = [
            ("op", text("put")),
            ("key", text("b")),
            ("value", Bytes(vec![0, 255])),
            ("revision", Integer(7)),
        ];
        let put = Map(put.into_iter().map(|(name, value)| (text(name), value)).collect());
        let cbor = Map(vec![(text("operations"), Array(vec![put]))]);
        let cbor = cbor4ii::serde::to_vec(Vec::new(), &cbor).unwrap();
        let json = br#"{"operations":[{"op":"put","key":"b","value":"AP8=","revision":7}]}"#;
        let (cbor, json) = (parse(Format::Cbor, &cbor, None), parse(Format::Json, json, None));
        assert_eq!(format!("{:?}", cbor.unwrap()), format!("{:?}", json.unwrap()));
    }

    #[test]
    fn the_longest_idempotency_key_has_room_for_places() {
        let key: IdempotencyKey = "k".repeat(128).parse().unwrap();
        let (first, last) = (key_of(&key, 0), key_of(&key, OPERATIONS_MAX));
        assert!(first != last && last.parse::<IdempotencyKey>().is_ok(), "{last}");
    }

    #[test]
    fn what_is_wrong_is_named() {
        let many = format!(r#"{{"operations":[{}]}}"#, vec![r#"{"op":"get","key":"k"}"#; 1001].join(","));
        let twice = r#"{"op":"put","key":"k","text":"","idempotency_key":"x"}"#;
        let twice = format!(r#"{{"operations":[{twice},{twice}]}}"#);
        for (body, expected) in [
            ("", "body: not a batch"),
            (r#"{"operations":[]}"#, "operations: there is none"),
            (&many, "operations: 1001 of at most 1000"),
            (&twice, "operations[1]: idempotency_key: \\\"x\\\" is there twice"),
            (r#"{"operations":[{"op":"cas","key":"a"}]}"#, "operations[0]: unknown variant `cas`"),
            (r#"{"operations":[{"op":"get","key":"a","key":"b"}]}"#, "duplicate field `key`"),
            (r#"{"operations":[{"op":"get","key":"a","text":"b"}]}"#, "unknown field `text` of `get`"),
            (
                r#"{"operations":[{"op":"add","key":"a","by":null}]}"#,
                "not a batch: operations[0].by: invalid type: null",
            ),
            (r#"{"operations":[{"op":"put","key":"a","value":[0]}]}"#, "invalid type: sequence"),
            (r#"{"operations":[{"op":"get","key":"a"},{"op":"get","key":""}]}"#, "operations[1]: key: empty"),
            (r#"{"operations":[{"op":"put","key":"a"}]}"#, "operations[0]: one of value, text"),
            (
                r#"{"operations":[{"op":"age","name":"a","age":151}]}"#,
                "operations[0]: age: 151, more than 150",
            ),
            (r#"{"operations":[{"op":"age","name":"","age":1}]}"#, "operations[0]: name"),
            (
                r#"{"operations":[{"op":"delete","key":"a","exists":true,"revision":1}]}"#,
                "operations[0]: only one of exists, revision",
            ),
            (
                r#"{"operations":[{"op":"delete","key":"a","idempotency_key":"a b"}]}"#,
                "operations[0]: idempotency_key: ",
            ),
        ] {
            let problem = format!("{:?}", parse(Format::Json, body.as_bytes(), None).unwrap_err());
            assert!(problem.contains(expected), "{body:.100}: {problem}");
        }
    }
}
