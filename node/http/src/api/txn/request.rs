//! The body of a transaction, and its conditions.

use hearthdb_model::limits::{TRANSACTION_READS_MAX, TRANSACTION_WRITES_MAX};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::op::{Condition, Precondition, Predicate, Txn};
use serde::Deserialize;

#[cfg(test)]
use super::operation::Base64Text;
use super::operation::{TxnOperation, decode_value, validate_key};
use super::range::UnchangedRange;
use crate::extract::body::{JsonInteger, invalid_body, read_json, strip_bom};
use crate::extract::operation::{Binary, BoundedList};
use crate::extract::path;

/// The field `if` of a request.
pub(crate) type Conditions = BoundedList<TxnCondition, TRANSACTION_READS_MAX>;

/// A transaction. `then` and `else` may have at most 10,000 operations in total.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TxnRequest {
    /// The conditions that must all hold for `then` to be applied. An empty list always holds.
    #[serde(default, rename = "if")]
    #[cfg_attr(test, schema(value_type = Vec<TxnCondition>, max_items = 10000))]
    conditions: Conditions,
    /// The operations applied, in order, if all conditions hold.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<TxnOperation>, max_items = 10000))]
    then: BoundedList<TxnOperation, TRANSACTION_WRITES_MAX>,
    /// The operations applied, in order, if any condition does not hold.
    #[serde(default, rename = "else")]
    #[cfg_attr(test, schema(value_type = Vec<TxnOperation>, max_items = 10000))]
    or_else: BoundedList<TxnOperation, TRANSACTION_WRITES_MAX>,
}

/// A condition: either `key` and exactly one field about that key, or only `unchanged`.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TxnCondition {
    #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
    key: Option<String>,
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
    unchanged: Option<UnchangedRange>,
}

/// The key of each operation, for the permission check and the response. It is empty for a range.
#[derive(Debug)]
pub(super) struct BranchKeys {
    pub(super) then: Vec<String>,
    pub(super) or_else: Vec<String>,
}

/// Parses a request body into a transaction and the keys of its operations.
pub(super) fn parse(body: &[u8]) -> Result<(Txn, BranchKeys), Problem> {
    let request: TxnRequest = read_json(strip_bom(body)?)
        .map_err(|error| invalid_body(format!("body: invalid transaction: {error}")))?;
    check_length(
        "then and else",
        request.then.count + request.or_else.count,
        TRANSACTION_WRITES_MAX,
    )?;
    let keys = BranchKeys {
        then: operation_keys_of(&request.then.items),
        or_else: operation_keys_of(&request.or_else.items),
    };
    let branch = |name: &str, ops: Vec<TxnOperation>| {
        let ops = ops.into_iter().enumerate();
        ops.map(|(index, op)| op.validate(&format!("{name}[{index}]"))).collect::<Result<_, _>>()
    };
    let txn = Txn {
        conditions: validate_conditions(request.conditions)?,
        then: branch("then", request.then.items)?,
        or_else: branch("else", request.or_else.items)?,
    };
    Ok((txn, keys))
}

pub(crate) fn validate_conditions(conditions: Conditions) -> Result<Vec<Condition>, Problem> {
    check_length("if", conditions.count, TRANSACTION_READS_MAX)?;
    let conditions = conditions.items.into_iter().enumerate();
    conditions.map(|(index, condition)| condition.validate(&format!("if[{index}]"))).collect()
}

fn check_length(field: &str, count: usize, max: usize) -> Result<(), Problem> {
    if count > max {
        let detail = format!("{field}: {count} entries; the limit is {max}");
        return Err(Problem::new(Code::BodyTooLarge, detail));
    }
    Ok(())
}

fn operation_keys_of(ops: &[TxnOperation]) -> Vec<String> {
    let key = |op: &TxnOperation| match op {
        TxnOperation::Put { key, .. }
        | TxnOperation::Delete { key }
        | TxnOperation::Get { key }
        | TxnOperation::Touch { key, .. }
        | TxnOperation::Add { key, .. } => key.clone(),
        TxnOperation::DeleteRange { .. } => String::new(),
    };
    ops.iter().map(key).collect()
}

impl TxnCondition {
    fn validate(self, location: &str) -> Result<Condition, Problem> {
        let value = decode_value(location, self.value, self.text)?;
        let precondition = Predicate::Precondition;
        let fields = (self.exists, self.revision, self.version, value, self.token);
        let key = match (self.key, self.unchanged, &fields) {
            (Some(key), None, _) => key,
            (None, Some(range), (None, None, None, None, None)) => return range.validate(location),
            _ => {
                return Err(invalid_body(format!(
                    "{location}: expected either key, or only unchanged"
                )));
            }
        };
        let predicate = match fields {
            (Some(true), None, None, None, None) => precondition(Precondition::Exists),
            (Some(false), None, None, None, None)
            | (None, Some(JsonInteger(0)), None, None, None) => precondition(Precondition::Absent),
            (None, Some(JsonInteger(revision)), None, None, None) => {
                precondition(Precondition::Revisions(vec![revision]))
            }
            (None, None, Some(JsonInteger(version)), None, None) => Predicate::Version(version),
            (None, None, None, Some(value), None) => Predicate::Value(value),
            (None, None, None, None, Some(JsonInteger(token))) => {
                let lock = path::validate_lock_name(&format!("{location}: key"), key.clone())?;
                precondition(Precondition::LockHeld { lock, token })
            }
            _ => {
                return Err(invalid_body(format!(
                    "{location}: expected exactly one of exists, revision, version, value, text \
                     and token"
                )));
            }
        };
        Ok(Condition { key: validate_key(location, key)?.into(), predicate })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hearthdb_state::command::op::{AddOptions, TxnOp};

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
        let many =
            format!(r#"{{"then":[{}]}}"#, vec![r#"{"op":"get","key":"k"}"#; 10_001].join(","));
        assert_fails(parse(many.as_bytes()), "then and else: 10001 entries; the limit is 10000");
    }
}
