//! The operations of a transaction.

use bytes::Bytes;
#[cfg(test)]
use hearthdb_api::schema::TimeToLive;
use hearthdb_api::text::quantity::parse_duration;
use hearthdb_model::limits::VALUE_BYTES_MAX;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::op::{AddOptions, Attachment, TxnOp};
use serde::Deserialize;

use super::range::validate_range;
use crate::api::kv::{validate_content_type, validate_ttl};
use crate::extract::body::{JsonInteger, invalid_body};
use crate::extract::operation::{Binary, OperationFields, required};
use crate::extract::path;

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
#[serde(tag = "op", rename_all = "snake_case", try_from = "OperationFields")]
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
        /// Whether the key keeps its expiry time or session. Excludes `ttl` and `session`.
        keep_expiry: Option<bool>,
    },
    /// Deletes a key, if it exists.
    Delete {
        #[cfg_attr(test, schema(min_length = 1, max_length = 16384))]
        key: String,
    },
    /// Deletes the keys that have `prefix`, from `start` up to but excluding `end`. At least one
    /// must be set. All such ranges of a transaction may hold 100,000 keys in total.
    DeleteRange { prefix: Option<String>, start: Option<String>, end: Option<String> },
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
                keep_expiry: fields.keep_expiry.take(),
            },
            "delete" => Self::Delete { key: fields.take_key()? },
            "delete_range" => Self::DeleteRange {
                prefix: fields.prefix.take(),
                start: fields.start.take(),
                end: fields.end.take(),
            },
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
            _ => {
                let known = "`put`, `delete`, `delete_range`, `get`, `add`, `touch`";
                return Err(fields.unknown_op_error(known));
            }
        };
        fields.finish().map(|()| operation)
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
            Self::Put { key, value, text, content_type, ttl, session, keep_expiry } => {
                let invalid = |reason: &str| invalid_body(format!("{location}: {reason}"));
                let key = validate_key(location, key)?.into();
                let value = decode_value(location, value, text)?
                    .ok_or_else(|| invalid("either value or text is required"))?;
                let content_type = validate_content_type(&content_type.unwrap_or_default())
                    .map_err(|reason| invalid(&format!("content_type: {reason}")))?;
                let ttl_ms = ttl.map(|text| parse_ttl_ms(location, &text)).transpose()?;
                match (keep_expiry, ttl_ms, session.map(|JsonInteger(id)| id)) {
                    (Some(true), None, None) => {
                        TxnOp::PutKeepingExpiry { key, value, content_type }
                    }
                    (Some(true), ..) => {
                        return Err(invalid("keep_expiry excludes ttl and session. Remove one"));
                    }
                    (_, _, session) => TxnOp::Put { key, value, content_type, ttl_ms, session },
                }
            }
            Self::DeleteRange { prefix, start, end } => TxnOp::DeleteRange {
                range: validate_range(location, prefix, start, end)?,
                return_previous: false,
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

pub(super) fn decode_value(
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
    let ttl = parse_duration(text).ok().and_then(|ttl| validate_ttl(ttl).ok());
    ttl.ok_or_else(|| {
        invalid_body(format!(
            "{location}: ttl: expected a duration such as 30s, up to 100 years, got {text:?}"
        ))
    })
}
