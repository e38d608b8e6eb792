//! The encoding of values. [`Table`](crate::Table) documents the rules.

pub(crate) mod canonical;
mod difference;
mod fields;
pub(crate) mod loss;
#[cfg(test)]
mod tests;
pub(crate) mod update;

use std::any::type_name;
use std::borrow::Borrow;

use bytes::Bytes;
use hearthdb_model::limits::VALUE_BYTES_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::ser::Error as _;

use crate::value::difference::{DifferenceKind, differences};
use crate::{Code, Error, Result};

/// The deepest nesting that `serde_json` reads.
const DEPTH_MAX: usize = 127;

/// Returns the JSON of `value`, if it reads back as a `T`.
pub(crate) fn encode<T, V>(value: &V) -> Result<Bytes>
where
    T: DeserializeOwned + Borrow<V>,
    V: Serialize + ?Sized,
{
    encode_row::<T, V>(value).map(|(json, _)| json)
}

/// Like [`encode`], but also returns whether `value` contains a struct.
fn encode_row<T, V>(value: &V) -> Result<(Bytes, bool)>
where
    T: DeserializeOwned + Borrow<V>,
    V: Serialize + ?Sized,
{
    let refuse = |cause: serde_json::Error| {
        let detail = format!(
            "value: this {} would not read back from JSON. Remove any NaN, infinity, Some(None), \
            duplicate or composite map key, and nesting beyond {DEPTH_MAX} levels, and check the \
            type's serde attributes",
            type_name::<T>()
        );
        Error::new(Code::InvalidBody, detail).misuse().with_cause(cause)
    };
    let written = canonical::encode(value).map_err(refuse)?;
    let json = within_limit("value", written.json)?;
    let read: T = serde_json::from_slice(&json).map_err(refuse)?;
    // Only the type knows what it makes of a null within `Some`, and of an omitted field.
    if written.nulls_in_some + written.skipped_fields > 0 {
        let known = canonical::encode::<V>(read.borrow()).map_err(refuse)?;
        if known.nulls_in_some < written.nulls_in_some {
            return Err(refuse(serde_json::Error::custom("a null within Some is read as None")));
        }
        if known.skipped_fields < written.skipped_fields {
            let cause = "skip_serializing_if omits a value that is not the field's default";
            return Err(refuse(serde_json::Error::custom(cause)));
        }
    }
    if written.has_flatten {
        let given = canonical::encode_marked(value).map_err(refuse)?;
        let known = canonical::encode_marked::<V>(read.borrow()).map_err(refuse)?;
        check_flattened_fields(type_name::<T>(), &given, &known)?;
    }
    Ok((json, written.has_struct))
}

/// Refuses a field that the type writes only sometimes, and never reads. With `flatten`, nothing would
/// reveal that a later value omits it, so an update would keep it as an unknown column.
fn check_flattened_fields(type_name: &str, given: &str, known: &str) -> Result<()> {
    for difference in differences(given, known, None) {
        if let DifferenceKind::Unwritten { field, is_flattened: true } = difference.kind {
            let name = field.path.join(".");
            let detail = format!(
                "value: the field {name:?} of this {type_name} would not read back. In a struct with \
                 flatten, a field must not have both skip_deserializing and skip_serializing_if. \
                 Remove one of them"
            );
            return Err(Error::new(Code::InvalidBody, detail).misuse());
        }
    }
    Ok(())
}

/// Decodes JSON as a `T`, and encodes it again.
pub(crate) fn round_trip<T: DeserializeOwned + Serialize>(json: &[u8]) -> Option<String> {
    Some(canonical::encode(&serde_json::from_slice::<T>(json).ok()?).ok()?.json)
}

pub(crate) fn decode<T: DeserializeOwned>(key: &str, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|cause| {
        let detail = format!(
            "the value of {key:?} is not the JSON of a {}. Correct or delete it",
            type_name::<T>()
        );
        Error::new(Code::UnexpectedValue, detail).with_cause(cause).with_key(key)
    })
}

fn within_limit(subject: &str, json: String) -> Result<Bytes> {
    if json.len() > VALUE_BYTES_MAX {
        let detail = format!(
            "{subject}: {} bytes; the limit is {VALUE_BYTES_MAX}. Split it over several keys",
            json.len()
        );
        return Err(Error::new(Code::BodyTooLarge, detail));
    }
    Ok(json.into())
}
