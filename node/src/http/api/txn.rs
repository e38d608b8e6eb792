//! `POST /v1/txn`: several operations on keys as one, under conditions.
//!
//! Values are text in `text`, or any bytes in base64 in `value`.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hearth_raft::{
    CACHED_READ_BYTES_MAX, Condition, Expect, Op, Reply, Store, TXN_OPS_MAX, TXN_READ_BYTES_MAX, Test, Txn,
    TxnOp, TxnRefusal, TxnResult, VALUE_BYTES_MAX,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http::answer::Base64;
use crate::http::api::kv::{TimeToLive, checked_content_type, checked_ttl};
use crate::http::app::pacer::Cost;
use crate::http::format::{Format, read_json};
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{Received, Whole, json_text, receive};
use crate::http::request::caller::Caller;
use crate::http::request::operation::{Binary, BoundedList, Fields};
use crate::http::request::parameters::{self, no_query};
use crate::http::request::write::{WriteHeaders, WriteOptions};
use crate::http::request::{RequestHead, path, session};

/// Bytes of a transaction's body.
const BODY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Memory for one operation and its result, excluding the key and the value.
pub(crate) const OPERATION_BYTES: usize = 1024;
/// The cost of attaching a key to a session, which counts the session's keys.
pub(crate) const SESSION_PUT_COST: usize = 4;

errors!(ApplyErrors: InvalidParameter, InvalidHeader, InvalidBody, NotAnInteger, IntegerOverflow, BodyTooLarge,
    ResultTooLarge, KeyTooLong, IdempotencyKeyReused, IdempotencyFull, Overloaded, NoLeader, OutcomeUnknown,
    StorageFull, LockLost, SessionNotFound, SessionFull);

/// What to apply: `then` and `else` have at most 128 operations together.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Transaction)]
#[serde(deny_unknown_fields)]
pub(crate) struct Request {
    /// What must hold for `then`; without any condition it holds.
    #[serde(default, rename = "if")]
    #[schema(value_type = Vec<ConditionJson>, max_items = 128)]
    conditions: BoundedList<ConditionJson, TXN_OPS_MAX>,
    /// What is done when it holds, in this order.
    #[serde(default)]
    #[schema(value_type = Vec<OpJson>, max_items = 128)]
    then: BoundedList<OpJson, TXN_OPS_MAX>,
    /// What is done when it does not.
    #[serde(default, rename = "else")]
    #[schema(value_type = Vec<OpJson>, max_items = 128)]
    or_else: BoundedList<OpJson, TXN_OPS_MAX>,
}

/// What must hold of a key: exactly one of the fields beside `key`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Condition)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConditionJson {
    #[schema(min_length = 1, max_length = 1024)]
    key: String,
    /// Whether it exists.
    exists: Option<bool>,
    /// The revision that last wrote it; 0 when it does not exist.
    #[schema(value_type = Option<u64>)]
    revision: Option<Whole<u64>>,
    /// Its value, in base64.
    #[schema(inline, value_type = Option<Base64Text>)]
    value: Option<Binary>,
    /// Its value, as text.
    text: Option<String>,
    /// Of the lock that is called `key`, not of a key: that it is held by this token.
    #[schema(value_type = Option<u64>)]
    token: Option<Whole<u64>>,
}

/// Base64 with padding (RFC 4648, section 4).
#[derive(ToSchema)]
#[schema(pattern = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$")]
#[allow(dead_code, reason = "says what is accepted; the decoder refuses everything else")]
pub(crate) struct Base64Text(String);

/// One operation.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Operation)]
#[serde(tag = "op", rename_all = "lowercase", try_from = "Fields")]
pub(crate) enum OpJson {
    /// Writes a key; exactly one of `value` and `text`.
    Put {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
        /// Any bytes, in base64.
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
    },
    /// Deletes a key, if it exists.
    Delete {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
    },
    /// Reads a key.
    Get {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
    },
    /// Adds to a decimal integer of 64 bits; a key that does not exist counts as 0.
    Add {
        #[schema(min_length = 1, max_length = 1024)]
        key: String,
        #[serde(default)]
        #[schema(value_type = i64)]
        by: Whole<i64>,
    },
}

impl TryFrom<Fields> for OpJson {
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
            },
            "delete" => Self::Delete { key: fields.key()? },
            "get" => Self::Get { key: fields.key()? },
            "add" => Self::Add { key: fields.key()?, by: fields.by() },
            _ => return Err(fields.unknown("`put`, `delete`, `get`, `add`")),
        };
        fields.end().map(|()| operation)
    }
}

/// What a transaction did.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Applied {
    /// Whether all conditions held, so that `then` was applied.
    succeeded: bool,
    /// The revision of what it wrote.
    #[schema(minimum = 1)]
    revision: u64,
    /// One for each operation that was applied, in their order.
    results: Vec<Done>,
}

/// What one operation did.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "op", rename_all = "lowercase")]
pub(crate) enum Done {
    Put {
        key: String,
        /// Whether the key was not there before.
        created: bool,
    },
    Delete {
        key: String,
        /// Whether the key was there.
        deleted: bool,
    },
    Add {
        key: String,
        /// The sum.
        result: i64,
    },
    Get {
        key: String,
        /// Whether the key exists; the fields below are there only then.
        found: bool,
        #[serde(flatten)]
        record: Option<Got>,
    },
}

/// A key as a transaction read it.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Got {
    revision: u64,
    created_revision: u64,
    /// As it was put; null when it was put without one.
    content_type: Option<String>,
    /// Until the key goes away by itself; null when it stays.
    expires_in_ms: Option<u64>,
    /// In base64.
    #[schema(value_type = String)]
    value: Base64<Bytes>,
}

/// Returns the memory for `value_bytes` of values that are read: the values, and their base64.
pub(crate) fn read_memory_bytes(value_bytes: u64) -> usize {
    usize::try_from(value_bytes + value_bytes.div_ceil(3) * 4).unwrap_or(usize::MAX)
}

/// Apply a transaction
///
/// `then` when all conditions hold, else `else`; all of it or nothing, and every operation sees what
/// those before it did. `not_an_integer`, `integer_overflow` and `result_too_large` name the operation;
/// nothing is applied then.
#[utoipa::path(
    post, path = "/v1/txn", tag = "keys", operation_id = "txn_apply",
    params(WriteHeaders),
    request_body(content = Request, description = "At most 4 MiB"),
    responses((status = 200, description = "Applied", body = Applied), ApplyErrors),
)]
pub(crate) async fn apply(
    caller: Caller,
    RequestHead { uri, headers, sent }: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    no_query(&uri)?;
    let store = caller.store().await?;
    let Received { bytes, mut reservation } =
        receive(&caller, "body", &headers, body, BODY_BYTES_MAX).await?;
    let (txn, keys) = parse(&bytes)?;
    // A condition tells about its key as well.
    let conditions = txn.conditions.iter().map(|condition| ("if", condition.key.as_str()));
    let touched = [("then", &keys.then), ("else", &keys.or_else)];
    let touched =
        touched.into_iter().flat_map(|(place, keys)| keys.iter().map(move |key| (place, key.as_str())));
    caller.check(conditions.chain(touched))?;

    let operations = || txn.then.iter().chain(&txn.or_else);
    let gets: Vec<&str> =
        operations().filter_map(|op| if let TxnOp::Get { key } = op { Some(&**key) } else { None }).collect();
    let attached = operations().filter(|op| matches!(op, TxnOp::Put { session: Some(_), .. })).count();
    let expected_bytes = expected_read_bytes(store, &gets);
    let cost = Cost::of_bytes(expected_bytes).max(Cost(attached * SESSION_PUT_COST));

    // An applied write cannot be refused, so its response is reserved first. The state machine enforces the
    // reserved size. If the local estimate was too low, the transaction is repeated with the maximum.
    let mut options = WriteOptions::new(&caller, &headers, sent)?;
    let read_bytes_max = if options.key.is_some() { CACHED_READ_BYTES_MAX } else { TXN_READ_BYTES_MAX };
    let mut response_bytes = operations().count() * OPERATION_BYTES;
    if !gets.is_empty() {
        options.context.read_bytes_max = (expected_bytes as u64).clamp(CACHED_READ_BYTES_MAX, read_bytes_max);
        response_bytes += read_memory_bytes(CACHED_READ_BYTES_MAX);
    }
    store.buffers.grow(caller.name(), &mut reservation, response_bytes).await?;
    let (has_gets, op) = (!gets.is_empty(), Op::Txn(txn));
    let (written, headers) = loop {
        let read_bytes = options.context.read_bytes_max;
        let mut values = None;
        if has_gets && read_bytes > CACHED_READ_BYTES_MAX {
            values = Some(store.buffers.reserve_read(caller.name(), read_memory_bytes(read_bytes)).await?);
        }
        caller.pace(cost).await?;
        let (written, headers) = options.write(&caller, &op).await?;
        if read_bytes >= read_bytes_max
            || !matches!(written.reply, Reply::TxnRefused { reason: TxnRefusal::ResultTooLarge { .. }, .. })
        {
            values.into_iter().for_each(|values| reservation.merge(values));
            break (written, headers);
        }
        options.context.read_bytes_max = read_bytes_max;
    };
    drop((bytes, op));
    match written.reply {
        Reply::Txn(reply) => {
            let keys = if reply.succeeded { keys.then } else { keys.or_else };
            let results =
                keys.into_iter().zip(reply.results).map(|(key, result)| done(key, result)).collect();
            let (succeeded, revision) = (reply.succeeded, written.revision);
            let applied = Applied { succeeded, revision, results };
            Ok((headers, reservation.into_response(&applied, Format::Json)?).into_response())
        }
        Reply::TxnRefused { succeeded, operation, reason } => {
            Err(refused(succeeded, operation, reason).with_headers(headers))
        }
        _ => Err(Problem::unexpected()),
    }
}

/// Returns the size of the values of `keys` on this node, up to the most that one request may read.
pub(crate) fn expected_read_bytes(store: &Store, keys: &[&str]) -> usize {
    if keys.is_empty() {
        // Taking a view makes the next writes copy parts of the state.
        return 0;
    }
    let view = store.own_view();
    let bytes: usize =
        keys.iter().filter_map(|key| view.keys.get(*key)).map(|record| record.value().len()).sum();
    bytes.min(usize::try_from(TXN_READ_BYTES_MAX).unwrap_or(usize::MAX))
}

/// The keys of the operations, for the answer.
#[derive(Debug)]
struct Keys {
    then: Vec<String>,
    or_else: Vec<String>,
}

fn refused(succeeded: bool, operation: u32, reason: TxnRefusal) -> Problem {
    refusal(&format!("{}[{operation}]: ", if succeeded { "then" } else { "else" }), reason)
}

/// `place` comes before what is wrong.
pub(crate) fn refusal(place: &str, reason: TxnRefusal) -> Problem {
    match reason {
        TxnRefusal::Session(id, refusal) => {
            let (code, detail) = session::refusal(id, refusal).into_parts();
            Problem::new(code, format!("{place}{detail}"))
        }
        TxnRefusal::NotAnInteger => {
            let detail = format!("{place}add: the value is not a decimal integer of 64 bits");
            Problem::new(Code::NotAnInteger, detail)
        }
        TxnRefusal::Overflow => {
            let detail = format!("{place}add: the sum does not fit into 64 bits");
            Problem::new(Code::IntegerOverflow, detail)
        }
        TxnRefusal::ResultTooLarge { bytes_max } => {
            let detail = format!("{place}get: the values read have more than {bytes_max} bytes together");
            Problem::new(Code::ResultTooLarge, detail)
        }
    }
}

fn done(key: String, result: TxnResult) -> Done {
    match result {
        TxnResult::Put { created } => Done::Put { key, created },
        TxnResult::Deleted { existed } => Done::Delete { key, deleted: existed },
        TxnResult::Added(sum) => Done::Add { key, result: sum },
        TxnResult::Got(None) => Done::Get { key, found: false, record: None },
        TxnResult::Got(Some(got)) => {
            let record = Got {
                revision: got.revision,
                created_revision: got.created_revision,
                content_type: Some(got.content_type.to_string()).filter(|given| !given.is_empty()),
                expires_in_ms: got.expires_in_ms,
                value: Base64(got.value),
            };
            Done::Get { key, found: true, record: Some(record) }
        }
    }
}

/// The transaction in a body, and the keys of its operations.
fn parse(body: &[u8]) -> Result<(Txn, Keys), Problem> {
    let request: Request =
        read_json(json_text(body)?).map_err(|error| invalid(format!("body: not a transaction: {error}")))?;
    let operations = request.then.count + request.or_else.count;
    for (field, count) in [("if", request.conditions.count), ("then and else", operations)] {
        if count > TXN_OPS_MAX {
            return Err(Problem::new(
                Code::BodyTooLarge,
                format!("{field}: {count} of at most {TXN_OPS_MAX}"),
            ));
        }
    }
    let keys = Keys { then: keys(&request.then.items), or_else: keys(&request.or_else.items) };
    let conditions = request.conditions.items.into_iter().enumerate();
    let conditions = conditions.map(|(at, condition)| condition.checked(&format!("if[{at}]")));
    let branch = |name: &str, ops: Vec<OpJson>| {
        let ops = ops.into_iter().enumerate();
        ops.map(|(at, op)| op.checked(&format!("{name}[{at}]"))).collect::<Result<_, _>>()
    };
    let txn = Txn {
        conditions: conditions.collect::<Result<_, _>>()?,
        then: branch("then", request.then.items)?,
        or_else: branch("else", request.or_else.items)?,
    };
    Ok((txn, keys))
}

fn keys(ops: &[OpJson]) -> Vec<String> {
    let key = |op: &OpJson| match op {
        OpJson::Put { key, .. } | OpJson::Delete { key } | OpJson::Get { key } | OpJson::Add { key, .. } => {
            key.clone()
        }
    };
    ops.iter().map(key).collect()
}

impl ConditionJson {
    fn checked(self, place: &str) -> Result<Condition, Problem> {
        let value = value(place, self.value, self.text)?;
        let test = match (self.exists, self.revision, value, self.token) {
            (Some(true), None, None, None) => Test::Expect(Expect::Exists),
            (Some(false), None, None, None) | (None, Some(Whole(0)), None, None) => {
                Test::Expect(Expect::Absent)
            }
            (None, Some(Whole(revision)), None, None) => Test::Expect(Expect::Revisions(vec![revision])),
            (None, None, Some(value), None) => Test::Value(value),
            (None, None, None, Some(Whole(token))) => {
                let lock = path::checked_lock(&format!("{place}: key"), self.key.clone())?;
                Test::Expect(Expect::Held { lock, token })
            }
            _ => {
                return Err(invalid(format!("{place}: exactly one of exists, revision, value, text, token")));
            }
        };
        Ok(Condition { key: checked_key(place, self.key)?, test })
    }
}

impl OpJson {
    pub(crate) fn checked(self, place: &str) -> Result<TxnOp, Problem> {
        Ok(match self {
            Self::Put { ttl: Some(_), session: Some(_), .. } => {
                return Err(invalid(format!("{place}: ttl and session cannot be combined. Remove one")));
            }
            Self::Put { key, value: binary, text, content_type, ttl, session } => TxnOp::Put {
                key: checked_key(place, key)?,
                value: value(place, binary, text)?
                    .ok_or_else(|| invalid(format!("{place}: one of value, text")))?,
                content_type: checked_content_type(&content_type.unwrap_or_default())
                    .map_err(|what| invalid(format!("{place}: content_type: {what}")))?,
                ttl_ms: ttl.map(|text| ttl_ms(place, &text)).transpose()?,
                session: session.map(|Whole(id)| id),
            },
            Self::Delete { key } => TxnOp::Delete { key: checked_key(place, key)? },
            Self::Get { key } => TxnOp::Get { key: checked_key(place, key)? },
            Self::Add { key, by: Whole(by) } => TxnOp::Add { key: checked_key(place, key)?, by },
        })
    }
}

pub(crate) fn checked_key(place: &str, key: String) -> Result<String, Problem> {
    if key.is_empty() {
        return Err(invalid(format!("{place}: key: empty")));
    }
    path::not_too_long(&format!("{place}: key"), key)
}

fn value(place: &str, binary: Option<Binary>, text: Option<String>) -> Result<Option<Bytes>, Problem> {
    let value = match (binary, text) {
        (None, None) => return Ok(None),
        (None, Some(text)) => Bytes::from(text),
        (Some(Binary(Ok(bytes))), None) => bytes,
        (Some(Binary(Err(error))), None) => {
            return Err(invalid(format!("{place}: value: not base64: {error}")));
        }
        (Some(_), Some(_)) => return Err(invalid(format!("{place}: only one of value, text"))),
    };
    if value.len() > VALUE_BYTES_MAX {
        let detail = format!("{place}: value: {} bytes, more than {VALUE_BYTES_MAX}", value.len());
        return Err(Problem::new(Code::BodyTooLarge, detail));
    }
    Ok(Some(value))
}

fn ttl_ms(place: &str, text: &str) -> Result<std::num::NonZeroU64, Problem> {
    let ttl = parameters::duration(text).ok().and_then(|ttl| checked_ttl(ttl).ok());
    ttl.ok_or_else(|| invalid(format!("{place}: ttl: {text:?} is not a time such as 30s, up to 100 years")))
}

fn invalid(detail: String) -> Problem {
    Problem::new(Code::InvalidBody, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_transaction() {
        let body = r#"{
            "if": [{"key":"a","exists":true},{"key":"b","revision":7},{"key":"c","revision":0},{"key":"d","text":"x"},
                {"key":"jobs","token":17}],
            "then": [
                {"op":"put","key":"a","value":"AP8=","content_type":"x/y","ttl":"1500ms"},
                {"op":"put","key":"b","text":""},
                {"op":"add","key":"n"}
            ],
            "else": [{"op":"get","key":"a"},{"op":"delete","key":"b"},{"op":"add","key":"n","by":-5}]
        }"#;
        let (txn, keys) = parse(body.as_bytes()).unwrap();
        let tests: Vec<Test> = txn.conditions.into_iter().map(|condition| condition.test).collect();
        let expected = [
            Test::Expect(Expect::Exists),
            Test::Expect(Expect::Revisions(vec![7])),
            Test::Expect(Expect::Absent),
            Test::Value(Bytes::from_static(b"x")),
            Test::Expect(Expect::Held { lock: "jobs".into(), token: 17 }),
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
        let add = |by| TxnOp::Add { key: "n".into(), by };
        assert_eq!(txn.then, [put("a", b"\0\xff", "x/y", 1500), put("b", b"", "", 0), add(1)]);
        let expected = [TxnOp::Get { key: "a".into() }, TxnOp::Delete { key: "b".into() }, add(-5)];
        assert_eq!(txn.or_else, expected);
    }

    #[test]
    fn what_is_wrong_is_named() {
        let long = format!(r#"{{"then":[{{"op":"get","key":"{}"}}]}}"#, "k".repeat(1025));
        let many = format!(r#"{{"then":[{}]}}"#, vec![r#"{"op":"get","key":"k"}"#; 129].join(","));
        let cases = [
            ("", "body: not a transaction: EOF"),
            ("[1]", "body: not a transaction"),
            (r#"{"then":[],"els":[]}"#, "unknown field `els`"),
            (r#"{"then":[{"op":"cas","key":"a"}]}"#, "unknown variant `cas`"),
            (r#"{"then":[{"op":"get"}]}"#, "missing field `key`"),
            (r#"{"then":[],"then":[]}"#, "duplicate field `then`"),
            (r#"{"then":[{"op":"get","key":"a","key":"b"}]}"#, "duplicate field `key`"),
            (r#"{"then":[{"op":"get","key":""}]}"#, "then[0]: key: empty"),
            (&long, "then[0]: key: 1025 bytes, more than 1024"),
            (&many, "then and else: 129 of at most 128"),
            (r#"{"if":[{"key":"a"}]}"#, "if[0]: exactly one of"),
            (r#"{"if":[{"key":"a","exists":true,"revision":1}]}"#, "if[0]: exactly one of"),
            (r#"{"else":[{"op":"put","key":"a"}]}"#, "else[0]: one of value, text"),
            (r#"{"then":[{"op":"put","key":"a","text":"","value":""}]}"#, "then[0]: only one of value, text"),
            (r#"{"then":[{"op":"put","key":"a","value":"*"}]}"#, "then[0]: value: not base64"),
            (
                r#"{"then":[{"op":"put","key":"a","text":"","ttl":"5"}]}"#,
                "then[0]: ttl: \\\"5\\\" is not a time",
            ),
            (r#"{"then":[{"op":"put","key":"a","text":"","ttl":"0s"}]}"#, "then[0]: ttl"),
            (r#"{"then":[{"op":"put","key":"a","text":"","content_type":"a\nb"}]}"#, "then[0]: content_type"),
            (
                r#"{"then":[{"op":"add","key":"a","by":1.5}]}"#,
                "body: not a transaction: then[0].by: 1.5 is not an integer",
            ),
            (r#"{"then":[{"op":"add","key":"a","by":9223372036854775808}]}"#, "body: not a transaction"),
        ];
        for (body, expected) in cases {
            let problem = format!("{:?}", parse(body.as_bytes()).unwrap_err());
            assert!(problem.contains(expected), "{body:.100}: {problem}");
        }
    }
}
