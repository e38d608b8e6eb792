//! JSON representation of a transaction, used both in files and on the wire.

use std::time::Duration;

use bytes::Bytes;
use hearth_api::encoding::Base64;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::wire::format_ms;

/// A transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub(super) struct Txn {
    #[serde(rename = "if")]
    pub(super) conditions: Vec<Condition>,
    pub(super) then: Vec<Op>,
    #[serde(rename = "else")]
    pub(super) or_else: Vec<Op>,
}

/// A condition. Exactly one field other than `key` must be set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Condition {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exists: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value: Option<Base64<Bytes>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<u64>,
}

/// An operation on a key, in a transaction or a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
pub(crate) enum Op {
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
    },
    Delete {
        key: String,
    },
    Get {
        key: String,
    },
    Add {
        key: String,
        #[serde(default = "default_increment")]
        by: i64,
    },
}

fn default_increment() -> i64 {
    1
}

impl Txn {
    /// Parses a transaction. Syntax errors include the line and column, and other errors include
    /// the element's path, such as `then[2]: …`. Sizes and durations are validated by the server.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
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
    /// Creates a condition on `key` with no comparison set.
    pub(super) fn new(key: String) -> Self {
        Self { key, ..Self::default() }
    }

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
            1 => Ok(()),
            _ => Err("specify exactly one of exists, revision, version, value, text, token"),
        }
    }
}

impl Op {
    pub(crate) fn put(
        key: String,
        value: Bytes,
        content_type: Option<String>,
        ttl: Option<Duration>,
        session: Option<u64>,
    ) -> Self {
        let (value, ttl) = (Some(Base64(value)), ttl.map(format_ms));
        Self::Put { key, value, text: None, content_type, ttl, session }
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
