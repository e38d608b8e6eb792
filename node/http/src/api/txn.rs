//! `POST /v1/txn`: atomic, conditional operations on multiple keys.
//!
//! A value is given either as text in `text` or as base64 in `value`.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hearth_api::txn::{KeyValue, TxnOpResult, TxnResponse};
use hearth_node::request::caller::Caller;
use hearth_node::request::pacer::Cost;
use hearth_node::request::problem::{Code, Problem};
use hearth_node::server::parameters;
use hearth_raft::{
    AddOptions, Attachment, CACHED_READ_BYTES_MAX, Condition, Op, Precondition, Predicate,
    RaftStore, Reply, TXN_OPS_MAX, TXN_READ_BYTES_MAX, Txn, TxnError, TxnOp, TxnResult,
    VALUE_BYTES_MAX,
};
use serde::Deserialize;

use crate::api::kv::{validate_content_type, validate_ttl};
use crate::extract::body::{
    JsonInteger, ReceivedBody, invalid_body, read_json, receive, strip_bom,
};
use crate::extract::encoding::ValueEncoding;
use crate::extract::operation::{Binary, BoundedList, OperationFields, required};
use crate::extract::write::WriteOptions;
use crate::extract::{RequestHead, path, session};
use crate::openapi::errors;
use crate::permissions::authorize_update;

#[cfg(test)]
use {crate::extract::write::WriteHeaders, hearth_api::schema::TimeToLive};

/// Maximum size of a transaction's request body.
const BODY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Memory for one operation and its result, excluding the key and the value.
pub(crate) const OPERATION_BYTES: usize = 1024;

errors!(ApplyErrors: InvalidParameter, InvalidHeader, InvalidBody, NotAnInteger, IntegerOverflow,
    OutOfBounds, KeyNotFound,
    BodyTooLarge, ResultTooLarge, KeyTooLong, IdempotencyKeyReused, IdempotencyFull, Overloaded,
    NoLeader, OutcomeUnknown, StorageFull, LockLost, SessionNotFound, SessionFull);

/// A transaction. `then` and `else` may have at most 128 operations in total.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TxnRequest {
    /// The conditions that must all hold for `then` to be applied. An empty list always holds.
    #[serde(default, rename = "if")]
    #[cfg_attr(test, schema(value_type = Vec<TxnCondition>, max_items = 128))]
    conditions: BoundedList<TxnCondition, TXN_OPS_MAX>,
    /// The operations applied, in order, if all conditions hold.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<TxnOperation>, max_items = 128))]
    then: BoundedList<TxnOperation, TXN_OPS_MAX>,
    /// The operations applied, in order, if any condition does not hold.
    #[serde(default, rename = "else")]
    #[cfg_attr(test, schema(value_type = Vec<TxnOperation>, max_items = 128))]
    or_else: BoundedList<TxnOperation, TXN_OPS_MAX>,
}

/// A condition on a key. Exactly one field besides `key` must be set.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TxnCondition {
    #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
    key: String,
    /// Whether the key must exist.
    exists: Option<bool>,
    /// The expected revision of the key's last write. 0 means that the key must not exist.
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    revision: Option<JsonInteger<u64>>,
    /// The expected number of writes since the key was created. 0 means that it must not exist.
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    version: Option<JsonInteger<u64>>,
    /// The expected value, in base64.
    #[cfg_attr(test, schema(inline, value_type = Option<Base64Text>))]
    value: Option<Binary>,
    /// The expected value, as text.
    text: Option<String>,
    /// Requires the lock named `key` to be held with this fencing token.
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    token: Option<JsonInteger<u64>>,
}

/// Base64 with padding (RFC 4648, section 4).
#[cfg(test)]
#[derive(utoipa::ToSchema)]
#[schema(
    pattern = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$"
)]
pub(crate) struct Base64Text(String);

/// An operation in a transaction.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(tag = "op", rename_all = "lowercase", try_from = "OperationFields")]
pub(crate) enum TxnOperation {
    /// Writes a key. Exactly one of `text` and `value` must be set.
    Put {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
        /// The value, in base64.
        #[cfg_attr(test, schema(inline, value_type = Option<Base64Text>))]
        value: Option<Binary>,
        text: Option<String>,
        /// The media type to store with the value.
        #[cfg_attr(test, schema(max_length = 256, pattern = "^[ -~]*$"))]
        content_type: Option<String>,
        /// The key's TTL, such as `30s`.
        #[cfg_attr(test, schema(inline, value_type = Option<TimeToLive>))]
        ttl: Option<String>,
        /// The session to attach the key to. The key is deleted when the session ends. Cannot be
        /// combined with `ttl`.
        #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
        session: Option<JsonInteger<u64>>,
    },
    /// Deletes a key, if it exists.
    Delete {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
    },
    /// Reads a key.
    Get {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
    },
    /// Adds to a value that is a decimal 64-bit integer. A missing key counts as 0.
    Add {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
        #[serde(default)]
        #[cfg_attr(test, schema(value_type = i64))]
        by: JsonInteger<i64>,
        /// The key's TTL, if this operation creates it. An existing key keeps its own.
        #[cfg_attr(test, schema(inline, value_type = Option<TimeToLive>))]
        ttl: Option<String>,
        /// A decrement to less than this fails the transaction.
        #[cfg_attr(test, schema(value_type = Option<i64>))]
        min: Option<JsonInteger<i64>>,
        /// An increment to more than this fails the transaction.
        #[cfg_attr(test, schema(value_type = Option<i64>))]
        max: Option<JsonInteger<i64>>,
    },
    /// Gives a key a new TTL, and keeps its value. It counts as a write. A missing key fails the
    /// transaction.
    Touch {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
        #[cfg_attr(test, schema(inline, value_type = TimeToLive))]
        ttl: String,
    },
}

impl TryFrom<OperationFields> for TxnOperation {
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
            },
            "delete" => Self::Delete { key: fields.take_key()? },
            "get" => Self::Get { key: fields.take_key()? },
            "add" => Self::Add {
                key: fields.take_key()?,
                by: fields.take_increment(),
                ttl: fields.ttl.take(),
                min: fields.min.take(),
                max: fields.max.take(),
            },
            "touch" => {
                Self::Touch { key: fields.take_key()?, ttl: required("ttl", fields.ttl.take())? }
            }
            _ => return Err(fields.unknown_op_error("`put`, `delete`, `get`, `add`, `touch`")),
        };
        fields.finish().map(|()| operation)
    }
}

/// Apply a transaction
///
/// Atomically applies `then` if all conditions hold, and `else` otherwise. Each operation sees the
/// effects of earlier ones. The errors `not_an_integer`, `integer_overflow`, `out_of_bounds`,
/// `key_not_found` and `result_too_large` identify the failing operation, and mean that nothing was
/// applied.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/txn", tag = "keys", operation_id = "txn_apply",
    params(ValueEncoding, WriteHeaders),
    request_body(content = TxnRequest, description = "At most 4 MiB"),
    responses(
        (status = 200, description = "The transaction was applied", body = TxnResponse),
        ApplyErrors
    ),
))]
pub(crate) async fn apply(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let encoding = ValueEncoding::from_query(&head.uri)?;
    let store = caller.store().await?;
    let ReceivedBody { bytes, mut reservation } =
        receive(&caller, "body", &head.headers, body, BODY_BYTES_MAX).await?;
    let (txn, keys) = parse(&bytes)?;
    // A condition reveals information about its key, so it needs authorization too.
    for (branch, keys) in [("if", &keys.conditions), ("then", &keys.then), ("else", &keys.or_else)]
    {
        for key in keys {
            authorize_update(&caller, branch, key).await?;
        }
    }

    let operations = || txn.then.iter().chain(&txn.or_else);
    let gets: Vec<&[u8]> = operations()
        .filter_map(|op| if let TxnOp::Get { key } = op { Some(&**key) } else { None })
        .collect();
    let expected_bytes = expected_read_bytes(store, &gets);
    // A touch writes the value again.
    let touched: Vec<&[u8]> = operations()
        .filter_map(|op| if let TxnOp::Set { key, .. } = op { Some(&**key) } else { None })
        .collect();
    let cost = Cost::of_bytes(expected_bytes + expected_read_bytes(store, &touched));

    // An applied write can no longer be rejected, so memory for its response is reserved first. The
    // state machine enforces the reserved size. If the local estimate was too low, the transaction
    // is retried with the maximum.
    let mut options = WriteOptions::new(&head)?;
    let read_bytes_max =
        if options.idempotency_key.is_some() { CACHED_READ_BYTES_MAX } else { TXN_READ_BYTES_MAX };
    let mut response_bytes = operations().count() * OPERATION_BYTES;
    if !gets.is_empty() {
        options.context.read_bytes_max =
            (expected_bytes as u64).clamp(CACHED_READ_BYTES_MAX, read_bytes_max);
        response_bytes += encoding.memory_bytes(CACHED_READ_BYTES_MAX);
    }
    caller.grow(&mut reservation, response_bytes).await?;
    let (has_gets, op) = (!gets.is_empty(), Op::Txn(txn));
    let (written, headers) = loop {
        let read_bytes = options.context.read_bytes_max;
        let mut read_reservation = None;
        if has_gets && read_bytes > CACHED_READ_BYTES_MAX {
            read_reservation = Some(caller.reserve(encoding.memory_bytes(read_bytes)).await?);
        }
        caller.pace(cost).await?;
        let (written, headers) = options.write(&caller, &op).await?;
        if read_bytes >= read_bytes_max
            || !matches!(
                written.reply,
                Reply::TxnFailed { reason: TxnError::ResultTooLarge { .. }, .. }
            )
        {
            if let Some(more) = read_reservation {
                reservation.merge(more);
            }
            break (written, headers);
        }
        options.context.read_bytes_max = read_bytes_max;
    };
    drop((bytes, op));
    match written.reply {
        Reply::Txn(reply) => {
            let keys = if reply.succeeded { keys.then } else { keys.or_else };
            let results = keys
                .into_iter()
                .zip(reply.results)
                .map(|(key, result)| op_result(key, result, encoding))
                .collect::<Result<_, _>>()?;
            let (succeeded, revision) = (reply.succeeded, written.revision);
            let response = TxnResponse { succeeded, revision, results };
            Ok((headers, reservation.into_response(&response)?).into_response())
        }
        Reply::TxnFailed { succeeded, operation, reason } => {
            let branch = if succeeded { "then" } else { "else" };
            Err(rejection_problem(&format!("{branch}[{operation}]: "), reason)
                .with_headers(headers))
        }
        _ => Err(Problem::unexpected_response()),
    }
}

/// Estimates the total size of the values of `keys` from the local state, capped at the maximum
/// that one request may read.
pub(crate) fn expected_read_bytes(store: &RaftStore, keys: &[impl AsRef<[u8]>]) -> usize {
    if keys.is_empty() {
        // Taking a view makes the next writes copy parts of the state.
        return 0;
    }
    let view = store.unchecked_view();
    let bytes: usize =
        keys.iter().filter_map(|key| view.get(key)).map(|record| record.value_bytes()).sum();
    bytes.min(usize::try_from(TXN_READ_BYTES_MAX).unwrap_or(usize::MAX))
}

/// The keys of a transaction as text, for the permission check and the response.
#[derive(Debug)]
struct BranchKeys {
    conditions: Vec<String>,
    then: Vec<String>,
    or_else: Vec<String>,
}

/// Converts a rejected operation to a problem. `location` is prepended to the detail.
pub(crate) fn rejection_problem(location: &str, reason: TxnError) -> Problem {
    let (code, detail) = match reason {
        TxnError::Session(id, rejection) => session::rejection_problem(id, rejection).into_parts(),
        TxnError::NotAnInteger => {
            (Code::NotAnInteger, "add: the value is not a decimal 64-bit integer".into())
        }
        TxnError::Overflow => {
            (Code::IntegerOverflow, "add: the sum overflows a 64-bit integer".into())
        }
        TxnError::OutOfBounds { value, bound, expires_in_ms } => {
            return Problem::out_of_bounds(location, value, bound, expires_in_ms);
        }
        TxnError::KeyNotFound => (Code::KeyNotFound, "touch: the key does not exist".into()),
        TxnError::ResultTooLarge { bytes_max } => (
            Code::ResultTooLarge,
            format!("the values read exceed the total limit of {bytes_max} bytes"),
        ),
        // The HTTP API has no operations that fail in these ways.
        TxnError::Compacted | TxnError::FutureRevision | TxnError::TooManyKeys { .. } => {
            return Problem::unexpected_response();
        }
    };
    Problem::new(code, format!("{location}{detail}"))
}

fn op_result(
    key: String,
    result: TxnResult,
    encoding: ValueEncoding,
) -> Result<TxnOpResult, Problem> {
    Ok(match result {
        TxnResult::Put { created } => TxnOpResult::Put { key, created },
        TxnResult::Deleted { existed } => TxnOpResult::Delete { key, deleted: existed },
        TxnResult::Added(sum) => TxnOpResult::Add { key, result: sum },
        TxnResult::Set { .. } => TxnOpResult::Touch { key },
        TxnResult::Get(stored) => TxnOpResult::Get {
            key,
            found: stored.is_some(),
            record: stored.map(|stored| {
                let (value, text) = encoding.fields(stored.value);
                KeyValue {
                    revision: stored.revision,
                    created_revision: stored.created_revision,
                    version: stored.version,
                    content_type: Some(stored.content_type.to_string())
                        .filter(|media_type| !media_type.is_empty()),
                    expires_in_ms: stored.expires_in_ms,
                    value,
                    text,
                }
            }),
        },
        _ => return Err(Problem::unexpected_response()),
    })
}

/// Parses a request body into a transaction and the keys of its operations.
fn parse(body: &[u8]) -> Result<(Txn, BranchKeys), Problem> {
    let request: TxnRequest = read_json(strip_bom(body)?)
        .map_err(|error| invalid_body(format!("body: invalid transaction: {error}")))?;
    let operations = request.then.count + request.or_else.count;
    for (field, count) in [("if", request.conditions.count), ("then and else", operations)] {
        if count > TXN_OPS_MAX {
            return Err(Problem::new(
                Code::BodyTooLarge,
                format!("{field}: {count} entries; the limit is {TXN_OPS_MAX}"),
            ));
        }
    }
    let keys = BranchKeys {
        conditions: request
            .conditions
            .items
            .iter()
            .map(|condition| condition.key.clone())
            .collect(),
        then: operation_keys_of(&request.then.items),
        or_else: operation_keys_of(&request.or_else.items),
    };
    let conditions = request.conditions.items.into_iter().enumerate();
    let conditions =
        conditions.map(|(index, condition)| condition.validate(&format!("if[{index}]")));
    let branch = |name: &str, ops: Vec<TxnOperation>| {
        let ops = ops.into_iter().enumerate();
        ops.map(|(index, op)| op.validate(&format!("{name}[{index}]"))).collect::<Result<_, _>>()
    };
    let txn = Txn {
        conditions: conditions.collect::<Result<_, _>>()?,
        then: branch("then", request.then.items)?,
        or_else: branch("else", request.or_else.items)?,
    };
    Ok((txn, keys))
}

fn operation_keys_of(ops: &[TxnOperation]) -> Vec<String> {
    let key = |op: &TxnOperation| match op {
        TxnOperation::Put { key, .. }
        | TxnOperation::Delete { key }
        | TxnOperation::Get { key }
        | TxnOperation::Touch { key, .. }
        | TxnOperation::Add { key, .. } => key.clone(),
    };
    ops.iter().map(key).collect()
}

impl TxnCondition {
    fn validate(self, location: &str) -> Result<Condition, Problem> {
        let value = decode_value(location, self.value, self.text)?;
        let precondition = Predicate::Precondition;
        let predicate = match (self.exists, self.revision, self.version, value, self.token) {
            (Some(true), None, None, None, None) => precondition(Precondition::Exists),
            (Some(false), None, None, None, None)
            | (None, Some(JsonInteger(0)), None, None, None) => precondition(Precondition::Absent),
            (None, Some(JsonInteger(revision)), None, None, None) => {
                precondition(Precondition::Revisions(vec![revision]))
            }
            (None, None, Some(JsonInteger(version)), None, None) => Predicate::Version(version),
            (None, None, None, Some(value), None) => Predicate::Value(value),
            (None, None, None, None, Some(JsonInteger(token))) => {
                let lock = path::validate_lock_name(&format!("{location}: key"), self.key.clone())?;
                precondition(Precondition::LockHeld { lock, token })
            }
            _ => {
                return Err(invalid_body(format!(
                    "{location}: expected exactly one of exists, revision, version, value, text \
                     and token"
                )));
            }
        };
        Ok(Condition { key: validate_key(location, self.key)?.into(), predicate })
    }
}

impl TxnOperation {
    pub fn validate(self, location: &str) -> Result<TxnOp, Problem> {
        Ok(match self {
            Self::Put { ttl: Some(_), session: Some(_), .. } => {
                return Err(invalid_body(format!(
                    "{location}: ttl and session cannot be combined. Remove one"
                )));
            }
            Self::Put { key, value: binary, text, content_type, ttl, session } => TxnOp::Put {
                key: validate_key(location, key)?.into(),
                value: decode_value(location, binary, text)?.ok_or_else(|| {
                    invalid_body(format!("{location}: either value or text is required"))
                })?,
                content_type: validate_content_type(&content_type.unwrap_or_default()).map_err(
                    |reason| invalid_body(format!("{location}: content_type: {reason}")),
                )?,
                ttl_ms: ttl.map(|text| parse_ttl_ms(location, &text)).transpose()?,
                session: session.map(|JsonInteger(id)| id),
            },
            Self::Delete { key } => TxnOp::Delete { key: validate_key(location, key)?.into() },
            Self::Get { key } => TxnOp::Get { key: validate_key(location, key)?.into() },
            Self::Add { min: Some(JsonInteger(min)), max: Some(JsonInteger(max)), .. }
                if min > max =>
            {
                return Err(invalid_body(format!("{location}: min: {min} exceeds max, {max}")));
            }
            Self::Add { key, by, ttl, min, max } => TxnOp::Add {
                key: validate_key(location, key)?.into(),
                by: by.0,
                options: AddOptions {
                    ttl_ms: ttl.map(|text| parse_ttl_ms(location, &text)).transpose()?,
                    min: min.map(|it| it.0),
                    max: max.map(|it| it.0),
                },
            },
            Self::Touch { key, ttl } => TxnOp::Set {
                key: validate_key(location, key)?.into(),
                value: None,
                session: Attachment::Ttl(parse_ttl_ms(location, &ttl)?),
                return_previous: false,
            },
        })
    }
}

pub(crate) fn validate_key(location: &str, key: String) -> Result<String, Problem> {
    if key.is_empty() {
        return Err(invalid_body(format!("{location}: key: must not be empty")));
    }
    path::validate_key(&format!("{location}: key"), key)
}

fn decode_value(
    location: &str,
    binary: Option<Binary>,
    text: Option<String>,
) -> Result<Option<Bytes>, Problem> {
    let value = match (binary, text) {
        (None, None) => return Ok(None),
        (None, Some(text)) => Bytes::from(text),
        (Some(Binary(Ok(bytes))), None) => bytes,
        (Some(Binary(Err(error))), None) => {
            return Err(invalid_body(format!(
                "{location}: value: invalid base64 ({error}). Send a string in text instead"
            )));
        }
        (Some(_), Some(_)) => {
            return Err(invalid_body(format!(
                "{location}: value and text cannot be combined. Remove one"
            )));
        }
    };
    if value.len() > VALUE_BYTES_MAX {
        let detail =
            format!("{location}: value: {} bytes; the limit is {VALUE_BYTES_MAX}", value.len());
        return Err(Problem::new(Code::BodyTooLarge, detail));
    }
    Ok(Some(value))
}

fn parse_ttl_ms(location: &str, text: &str) -> Result<std::num::NonZeroU64, Problem> {
    let ttl = parameters::parse_duration(text).ok().and_then(|ttl| validate_ttl(ttl).ok());
    ttl.ok_or_else(|| {
        invalid_body(format!(
            "{location}: ttl: expected a duration such as 30s, up to 100 years, got {text:?}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem_details::assert_fails;

    #[test]
    fn parses_complete_transaction() {
        let body = r#"{
            "if": [{"key":"a","exists":true},{"key":"b","revision":7},{"key":"c","revision":0},
                {"key":"d","text":"x"},{"key":"e","version":3},{"key":"jobs","token":17}],
            "then": [
                {"op":"put","key":"a","value":"AP8=","content_type":"x/y","ttl":"1500ms"},
                {"op":"put","key":"b","text":""},
                {"op":"add","key":"n"}
            ],
            "else": [{"op":"get","key":"a"},{"op":"delete","key":"b"},
                {"op":"add","key":"n","by":-5}]
        }"#;
        let (txn, keys) = parse(body.as_bytes()).unwrap();
        let tests: Vec<Predicate> =
            txn.conditions.into_iter().map(|condition| condition.predicate).collect();
        let expected = [
            Predicate::Precondition(Precondition::Exists),
            Predicate::Precondition(Precondition::Revisions(vec![7])),
            Predicate::Precondition(Precondition::Absent),
            Predicate::Value(Bytes::from_static(b"x")),
            Predicate::Version(3),
            Predicate::Precondition(Precondition::LockHeld { lock: "jobs".into(), token: 17 }),
        ];
        assert_eq!(tests, expected);
        assert_eq!((keys.then, keys.or_else.len()), (vec!["a".into(), "b".into(), "n".into()], 3));
        let put = |key: &str, value: &'static [u8], content_type: &str, ttl_ms| TxnOp::Put {
            key: key.into(),
            value: Bytes::from_static(value),
            content_type: content_type.into(),
            ttl_ms: std::num::NonZeroU64::new(ttl_ms),
            session: None,
        };
        let add = |by| TxnOp::Add { key: "n".into(), by, options: AddOptions::default() };
        assert_eq!(txn.then, [put("a", b"\0\xff", "x/y", 1500), put("b", b"", "", 0), add(1)]);
        let expected = [TxnOp::Get { key: "a".into() }, TxnOp::Delete { key: "b".into() }, add(-5)];
        assert_eq!(txn.or_else, expected);
    }

    #[test]
    fn limits_number_of_operations() {
        let many = format!(r#"{{"then":[{}]}}"#, vec![r#"{"op":"get","key":"k"}"#; 129].join(","));
        assert_fails(parse(many.as_bytes()), "then and else: 129 entries; the limit is 128");
    }
}
