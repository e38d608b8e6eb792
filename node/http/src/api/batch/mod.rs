//! `POST /v1/batch`: many independent operations in one request.
//!
//! **Design.** Handling an HTTP request costs a node several times as much as the write that it
//! carries, so up to 1,000 operations can share one request. Unconditional writes share
//! commands. All other writes are sent to the leader together and proposed as one batch. Reads
//! share a single read index. Operations on the same key run sequentially in request order, and all
//! others run concurrently.
//!
//! A batch is not a transaction: each operation succeeds or fails on its own. For atomicity, use
//! [`txn`](crate::api::txn).

mod executor;
mod results;

use std::collections::BTreeSet;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hearthdb_api::batch::{BODY_BYTES_MAX, BatchResponse, OPERATIONS_MAX};
#[cfg(test)]
use hearthdb_api::schema::TimeToLive;
use hearthdb_raft::RaftStore;
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::op::{Expiry, IdempotencyKey, Op, Precondition, TxnOp};
use serde::Deserialize;

use crate::api::batch::executor::{BatchExecutor, OpTarget, ValidatedOp};
use crate::api::txn;
#[cfg(test)]
use crate::api::txn::operation::Base64Text;
use crate::api::txn::operation::{TxnOperation, validate_key};
use crate::extract::body::{
    JsonInteger, ReceivedBody, invalid_body, read_json, receive, strip_bom,
};
use crate::extract::encoding::ValueEncoding;
use crate::extract::operation::{Binary, BoundedList, OperationFields};
#[cfg(test)]
use crate::extract::write::WriteHeaders;
use crate::extract::write::WriteOptions;
use crate::extract::{RequestHead, path};
use crate::openapi::errors;
use crate::permissions::authorize_update;
use crate::response::data_headers;

errors!(ApplyErrors: InvalidParameter, InvalidHeader, InvalidBody, InvalidAge, BodyTooLarge,
    KeyTooLong, Overloaded);

/// A batch of operations.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchRequest {
    /// The operations, each of which succeeds or fails independently. Operations on the same key
    /// run in this order.
    #[cfg_attr(test, schema(value_type = Vec<BatchOperation>, min_items = 1, max_items = 1000))]
    operations: BoundedList<BatchOperation, OPERATIONS_MAX>,
}

/// One operation. `exists` and `revision` are preconditions on the key, and at most one of them may
/// be set.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(tag = "op", rename_all = "lowercase", try_from = "OperationFields")]
pub(crate) enum BatchOperation {
    /// Writes a key. Exactly one of `value` and `text` is required.
    Put {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
        /// A binary value, in base64.
        #[cfg_attr(test, schema(inline, value_type = Option<Base64Text>))]
        value: Option<Binary>,
        text: Option<String>,
        /// The media type of the value.
        #[cfg_attr(test, schema(max_length = 256, pattern = "^[ -~]*$"))]
        content_type: Option<String>,
        /// Time after which the key expires, such as `30s`.
        #[cfg_attr(test, schema(inline, value_type = Option<TimeToLive>))]
        ttl: Option<String>,
        /// The session to attach the key to. The key is deleted when the session closes or expires.
        /// Cannot be combined with `ttl`.
        #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
        session: Option<JsonInteger<u64>>,
        /// Precondition: whether the key must exist.
        exists: Option<bool>,
        /// Precondition: the revision that last wrote the key, or 0 if the key must not exist.
        #[cfg_attr(test, schema(value_type = Option<u64>))]
        revision: Option<JsonInteger<u64>>,
        /// Like the `Idempotency-Key` header, but for this operation only.
        #[cfg_attr(test, schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$"))]
        idempotency_key: Option<String>,
    },
    /// Deletes a key.
    Delete {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
        exists: Option<bool>,
        #[cfg_attr(test, schema(value_type = Option<u64>))]
        revision: Option<JsonInteger<u64>>,
        #[cfg_attr(test, schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$"))]
        idempotency_key: Option<String>,
    },
    /// Adds to a key that holds a 64-bit decimal integer. A missing key counts as 0.
    Add {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
        #[serde(default)]
        #[cfg_attr(test, schema(value_type = i64))]
        by: JsonInteger<i64>,
        exists: Option<bool>,
        #[cfg_attr(test, schema(value_type = Option<u64>))]
        revision: Option<JsonInteger<u64>>,
        #[cfg_attr(test, schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$"))]
        idempotency_key: Option<String>,
    },
    /// Appends an age to the list for a name.
    Age {
        #[cfg_attr(test, schema(min_length = 1, max_length = 256))]
        name: String,
        #[cfg_attr(test, schema(value_type = u8, maximum = 150))]
        age: JsonInteger<u8>,
        #[cfg_attr(test, schema(min_length = 1, max_length = 128, pattern = "^[!-~]{1,128}$"))]
        idempotency_key: Option<String>,
    },
    /// Reads a key.
    Get {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
    },
}

impl TryFrom<OperationFields> for BatchOperation {
    type Error = String;

    fn try_from(mut fields: OperationFields) -> Result<Self, String> {
        let operation = match fields.op.as_str() {
            "put" => Self::Put {
                key: fields.take_key()?,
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
                key: fields.take_key()?,
                exists: fields.exists.take(),
                revision: fields.revision.take(),
                idempotency_key: fields.idempotency_key.take(),
            },
            "add" => Self::Add {
                key: fields.take_key()?,
                by: fields.take_increment(),
                exists: fields.exists.take(),
                revision: fields.revision.take(),
                idempotency_key: fields.idempotency_key.take(),
            },
            "age" => Self::Age {
                name: fields.take_name()?,
                age: fields.take_age()?,
                idempotency_key: fields.idempotency_key.take(),
            },
            "get" => Self::Get { key: fields.take_key()? },
            _ => return Err(fields.unknown_op_error("`put`, `delete`, `add`, `age`, `get`")),
        };
        fields.finish().map(|()| operation)
    }
}

/// Run a batch of operations
///
/// Runs up to 1,000 operations, each with its own preconditions, idempotency key and result. The
/// response status is 200 even if some operations fail. With an `Idempotency-Key` header, each
/// write gets its own key, derived from the header and the operation's index, so the whole request
/// can be retried safely.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/batch", tag = "keys", operation_id = "batch_apply",
    params(ValueEncoding, WriteHeaders),
    request_body(
        content((BatchRequest = "application/json")),
        description = "At most 4 MiB of JSON"
    ),
    responses(
        (
            status = 200, description = "The result of each operation",
            content((BatchResponse = "application/json"))
        ),
        ApplyErrors
    ),
))]
pub(crate) async fn apply(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let encoding = ValueEncoding::from_query(&head.uri)?;
    let mut options = WriteOptions::new(&head)?;
    let store = caller.store().await?;
    let ReceivedBody { bytes, mut reservation } =
        receive(&caller, "body", &head.headers, body, BODY_BYTES_MAX).await?;
    let mut tasks = parse_batch(&bytes, options.idempotency_key.as_ref())?;
    for (index, task) in tasks.iter().enumerate() {
        authorize_update(&caller, &format!("operations[{index}]"), task.target.name()).await?;
    }

    if options.idempotency_key.is_none()
        && !tasks.iter().any(|task| matches!(task.write, Some((_, Some(_)))))
    {
        options.reject_key_age()?;
    }

    caller.grow(&mut reservation, tasks.len() * txn::OPERATION_BYTES).await?;

    let reads: Vec<&str> =
        tasks.iter().filter(|task| task.write.is_none()).map(|task| task.target.name()).collect();
    let read_bytes = txn::expected_read_bytes(store, &reads);
    if read_bytes > 0 {
        reservation.merge(caller.reserve(encoding.memory_bytes(read_bytes as u64)).await?);
    }
    let cost = Cost::of_bytes(read_bytes).max(Cost(tasks.len()));
    caller.pace(cost).await?;
    options.context.bulk = caller.is_bulk();
    let _permit = caller.admit(Work::Batch { operations: tasks.len() }).await?;
    mark_beyond_share(store, caller.principal_name(), &mut tasks);
    let executor = BatchExecutor::new(&caller, options, encoding, reservation, read_bytes);
    let results = BatchResponse { results: executor.run(&tasks).await };
    let response = executor.into_reservation().into_response(&results)?;
    Ok((data_headers(store, store.revision()), response).into_response())
}

/// Marks the writes whose idempotency keys would exceed the share of batches in that table.
fn mark_beyond_share(store: &RaftStore, principal: Option<&str>, tasks: &mut [ValidatedOp]) {
    let keyed = tasks.iter_mut().filter_map(|ValidatedOp { write, is_beyond_share, .. }| {
        let (_, key) = write.as_ref()?;
        Some((key.as_ref()?, is_beyond_share))
    });
    let (keys, mut marks): (Vec<_>, Vec<_>) = keyed.unzip();
    for position in store.keys_beyond_batch_share(principal, &keys) {
        *marks[position] = true;
    }
}

/// Parses the operations in `body`. Writes without their own idempotency key derive one from `key`.
fn parse_batch(body: &[u8], key: Option<&IdempotencyKey>) -> Result<Vec<ValidatedOp>, Problem> {
    let request: BatchRequest = read_json(strip_bom(body)?)
        .map_err(|error| invalid_body(format!("body: invalid batch: {error}")))?;
    match request.operations.count {
        0 => return Err(invalid_body("operations: must not be empty")),
        1..=OPERATIONS_MAX => {}
        count => {
            let detail = format!(
                "operations: {count} operations exceed the maximum of {OPERATIONS_MAX}. Split the \
                 batch"
            );
            return Err(Problem::new(Code::BodyTooLarge, detail));
        }
    }
    let mut idempotency_keys = BTreeSet::new();
    let operations = request.operations.items.into_iter().enumerate();
    let tasks = operations.map(|(index, operation)| {
        let field = format!("operations[{index}]");
        let (target, write) = operation.validate(&field)?;
        let Some((op, own_key)) = write else {
            return Ok(ValidatedOp { target, write: None, is_beyond_share: false });
        };
        let invalid = |reason| invalid_body(format!("{field}: idempotency_key: {reason}"));
        let key = match own_key.or_else(|| key.map(|key| derive_idempotency_key(key, index))) {
            Some(key) if !idempotency_keys.insert(key.clone()) => {
                return Err(invalid(format!("{key:?} is used by more than one operation")));
            }
            key => key.map(|key| key.parse()).transpose().map_err(invalid)?,
        };
        Ok(ValidatedOp { target, write: Some((op, key)), is_beyond_share: false })
    });
    tasks.collect()
}

/// Derives the idempotency key of the operation at `index` from the request's key.
fn derive_idempotency_key(key: &IdempotencyKey, index: usize) -> String {
    /// Maximum key length that leaves space for the index suffix. Longer keys are hashed.
    const CHARS_MAX: usize = 120;
    if key.as_str().len() <= CHARS_MAX {
        return format!("{}#{index}", key.as_str());
    }
    let digest = ring::digest::digest(&ring::digest::SHA256, key.as_str().as_bytes());
    format!("{}#{index}", BASE64_URL_SAFE_NO_PAD.encode(digest))
}

/// A write and its own idempotency key, if any.
type WriteWithIdempotencyKey = (Op, Option<String>);

impl BatchOperation {
    fn validate(self, field: &str) -> Result<(OpTarget, Option<WriteWithIdempotencyKey>), Problem> {
        Ok(match self {
            Self::Put {
                key,
                value,
                text,
                content_type,
                ttl,
                session,
                exists,
                revision,
                idempotency_key,
            } => {
                let only_if = parse_precondition(field, exists, revision)?;
                let keep_expiry = None;
                let put =
                    TxnOperation::Put { key, value, text, content_type, ttl, session, keep_expiry }
                        .validate(field)?;
                let TxnOp::Put { key, value, content_type, ttl_ms, session } = put else {
                    return Err(Problem::unexpected_response());
                };
                let target = OpTarget::Key(key.to_string());
                let op = Op::Put {
                    key,
                    value,
                    content_type,
                    expiry: Expiry::new(session, ttl_ms),
                    only_if,
                };
                (target, Some((op, idempotency_key)))
            }
            Self::Delete { key, exists, revision, idempotency_key } => {
                let key = validate_key(field, key)?;
                let target = OpTarget::Key(key.clone());
                let op = Op::Delete {
                    key: key.into(),
                    only_if: parse_precondition(field, exists, revision)?,
                };
                (target, Some((op, idempotency_key)))
            }
            Self::Add { key, by, exists, revision, idempotency_key } => {
                let key = validate_key(field, key)?;
                let target = OpTarget::Key(key.clone());
                let op = Op::Add {
                    key: key.into(),
                    by: by.0,
                    only_if: parse_precondition(field, exists, revision)?,
                };
                (target, Some((op, idempotency_key)))
            }
            Self::Age { name, age: JsonInteger(age), idempotency_key } => {
                let name = path::validate_name(&format!("{field}: name"), name)?;
                if age > hearthdb_state::command::op::AGE_YEARS_MAX {
                    return Err(Problem::new(
                        Code::InvalidAge,
                        format!("{field}: age: {age} exceeds the maximum of 150"),
                    ));
                }
                (
                    OpTarget::AgeList(name.clone()),
                    Some((Op::AgeAppend { name, age }, idempotency_key)),
                )
            }
            Self::Get { key } => (OpTarget::Key(validate_key(field, key)?), None),
        })
    }
}

fn parse_precondition(
    field: &str,
    exists: Option<bool>,
    revision: Option<JsonInteger<u64>>,
) -> Result<Vec<Precondition>, Problem> {
    Ok(match (exists, revision) {
        (None, None) => Vec::new(),
        (Some(true), None) => vec![Precondition::Exists],
        (Some(false), None) | (None, Some(JsonInteger(0))) => vec![Precondition::Absent],
        (None, Some(JsonInteger(revision))) => vec![Precondition::Revisions(vec![revision])],
        (Some(_), Some(_)) => {
            return Err(invalid_body(format!("{field}: exists and revision cannot both be set")));
        }
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::problem_details::assert_fails;

    #[test]
    fn parses_operations_into_writes_and_reads() {
        let body = r#"{"operations":[
            {"op":"put","key":"a","text":"x"},
            {"op":"put","key":"b","value":"AP8=","ttl":"1s","revision":7,"idempotency_key":"mine"},
            {"op":"delete","key":"a","exists":true},
            {"op":"add","key":"n","by":-2,"revision":0},
            {"op":"age","name":"Ada","age":36},
            {"op":"get","key":"a"}
        ]}"#;
        let key: IdempotencyKey = "all".parse().unwrap();
        let tasks = parse_batch(body.as_bytes(), Some(&key)).unwrap();
        let keys: Vec<_> = tasks
            .iter()
            .map(|task| task.write.as_ref().map(|(_, key)| key.as_ref().unwrap().as_str()))
            .collect();
        assert_eq!(
            keys,
            [Some("all#0"), Some("mine"), Some("all#2"), Some("all#3"), Some("all#4"), None]
        );
        let ops: Vec<_> = tasks.iter().filter_map(|task| Some(&task.write.as_ref()?.0)).collect();
        assert_matches!(ops[0], Op::Put { only_if, .. } if only_if.is_empty());
        let expected = [Precondition::Revisions(vec![7])];
        assert_matches!(ops[1], Op::Put { only_if, .. } if *only_if == expected);
        assert_matches!(ops[2], Op::Delete { only_if, .. } if *only_if == [Precondition::Exists]);
        assert_matches!(ops[3], Op::Add { only_if, .. } if *only_if == [Precondition::Absent]);
        assert_matches!(ops[4], Op::AgeAppend { age: 36, .. });
        assert_eq!(tasks[0].target, tasks[5].target);
    }

    #[test]
    fn derives_valid_keys_from_longest_idempotency_key() {
        let key: IdempotencyKey = "k".repeat(128).parse().unwrap();
        let (first, last) =
            (derive_idempotency_key(&key, 0), derive_idempotency_key(&key, OPERATIONS_MAX));
        assert!(first != last && last.parse::<IdempotencyKey>().is_ok(), "{last}");
    }

    #[test]
    fn limits_number_of_operations() {
        let many =
            format!(r#"{{"operations":[{}]}}"#, vec![r#"{"op":"get","key":"k"}"#; 1001].join(","));
        assert_fails(
            parse_batch(many.as_bytes(), None),
            "operations: 1001 operations exceed the maximum of 1000",
        );
    }
}
