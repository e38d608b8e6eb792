//! `POST /v1/txn` in full, with reads, an `else` branch and sessions. These types are its JSON, which
//! is also the file format of `hearth kv txn`. For typed transactions, see [`store`](crate::store).

#![allow(missing_docs, reason = "docs/reference/http.md describes the fields")]

use std::time::Duration;

use bytes::Bytes;
use hearthdb_api::encoding::Base64;
pub use hearthdb_api::txn::{KeyValue, TxnOpResult, TxnResponse};
use hyper::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::idempotency::{IdempotencyKey, WriteResult};
use crate::wire::format_ms;

impl Client {
    /// Applies a transaction.
    ///
    /// Fails with [`Error::Api`] and the code `not_an_integer`, `integer_overflow` or
    /// `out_of_bounds` (409) if an `add` fails, `key_not_found` (404) if a `touch` does, or
    /// `result_too_large` (413) if the transaction reads too much data. Nothing is then applied.
    pub async fn txn(
        &self,
        txn: &Txn,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<WriteResult<TxnResponse>, Error> {
        let call = Call::write(Method::POST, "/v1/txn", idempotency_key).json(txn)?;
        self.write(call).await
    }
}

/// A transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Txn {
    #[serde(rename = "if")]
    pub conditions: Vec<Condition>,
    pub then: Vec<Op>,
    #[serde(rename = "else")]
    pub or_else: Vec<Op>,
}

/// A condition. Exactly one field other than `key` must be set. With `unchanged`, `key` is empty.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Base64<Bytes>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchanged: Option<Unchanged>,
}

/// The keys that have `prefix`, from `start` up to but excluding `end`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Range {
    pub prefix: Option<String>,
    pub start: Option<String>,
    pub end: Option<String>,
}

/// A [`Range`] that must still have the `count` keys that it had at `revision`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unchanged {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
    pub prefix: Option<String>,
    pub start: Option<String>,
    pub end: Option<String>,
    pub revision: u64,
    pub count: u64,
}

/// An operation on a key, in a transaction or a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Op {
    /// Exactly one of `value` and `text` must be set.
    Put {
        key: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        value: Option<Base64<Bytes>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        text: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        content_type: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keep_expiry: bool,
    },
    Delete {
        key: String,
    },
    DeleteRange(Range),
    Get {
        key: String,
    },
    Add {
        key: String,
        #[serde(default = "default_increment")]
        by: i64,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        min: Option<i64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        max: Option<i64>,
    },
    Touch {
        key: String,
        ttl: String,
    },
}

fn default_increment() -> i64 {
    1
}

impl Txn {
    /// Returns a transaction without conditions.
    pub fn unconditional(then: impl Into<Vec<Op>>) -> Self {
        Self { then: then.into(), ..Self::default() }
    }

    /// Parses a transaction. Syntax errors include the line and column, and other errors include
    /// the element's path, such as `then[2]: …`. Sizes and durations are validated by the server.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let value: Value = serde_json::from_slice(bytes)
            .map_err(|error| format!("the transaction is not valid JSON: {error}"))?;
        let Value::Object(fields) = value else {
            return Err("the transaction must be a JSON object with the fields if, then and else"
                .to_owned());
        };
        let mut txn = Self::default();
        for (name, value) in fields {
            match name.as_str() {
                "if" => txn.conditions = parse_array("if", value, Condition::validate)?,
                "then" => txn.then = parse_array("then", value, Op::validate)?,
                "else" => txn.or_else = parse_array("else", value, Op::validate)?,
                _ => {
                    return Err(format!(
                        "the transaction has an unknown field {name:?}: expected if, then or else"
                    ));
                }
            }
        }
        Ok(txn)
    }
}

impl Condition {
    fn validate(&self) -> Result<(), &'static str> {
        let present = [
            self.exists.is_some(),
            self.revision.is_some(),
            self.version.is_some(),
            self.value.is_some(),
            self.text.is_some(),
            self.token.is_some(),
        ];
        match present.into_iter().filter(|present| *present).count() {
            0 if self.unchanged.is_some() && self.key.is_empty() => Ok(()),
            _ if self.unchanged.is_some() || self.key.is_empty() => {
                Err("specify either key, or only unchanged")
            }
            1 => Ok(()),
            _ => Err("specify exactly one of exists, revision, version, value, text, token"),
        }
    }
}

impl Op {
    /// Returns a put. It can have a TTL or a session, but not both.
    pub fn put(
        key: String,
        value: Bytes,
        content_type: Option<String>,
        ttl: Option<Duration>,
        session: Option<u64>,
    ) -> Self {
        let (value, ttl) = (Some(Base64(value)), ttl.map(format_ms));
        Self::Put { key, value, text: None, content_type, ttl, session, keep_expiry: false }
    }

    /// Returns an addition without a TTL or bounds.
    pub fn add(key: String, by: i64) -> Self {
        Self::Add { key, by, ttl: None, min: None, max: None }
    }

    fn validate(&self) -> Result<(), &'static str> {
        match self {
            Self::Put { value, text, .. } if value.is_some() == text.is_some() => {
                Err("specify exactly one of value, text")
            }
            Self::Put { ttl: Some(_), session: Some(_), .. } => {
                Err("specify at most one of ttl, session")
            }
            _ => Ok(()),
        }
    }
}

/// Deserializes a JSON array and validates each element with `check`.
fn parse_array<T: DeserializeOwned>(
    name: &str,
    value: Value,
    check: impl Fn(&T) -> Result<(), &'static str>,
) -> Result<Vec<T>, String> {
    let Value::Array(elements) = value else {
        return Err(format!("{name}: expected an array"));
    };
    let numbered = elements.into_iter().enumerate();
    numbered
        .map(|(index, element)| {
            let element = serde_json::from_value(element)
                .map_err(|error| format!("{name}[{index}]: {error}"))?;
            check(&element).map_err(|error| format!("{name}[{index}]: {error}"))?;
            Ok(element)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_on_a_fencing_token_condition() {
        let file = r#"{"if":[{"key":"jobs","token":17}],"then":[],"else":[]}"#;
        assert_eq!(serde_json::to_string(&Txn::parse(file.as_bytes()).unwrap()).unwrap(), file);
    }
}
