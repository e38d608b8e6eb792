//! Parses the keys that a list or a watch selects: a prefix, a single key or a range.

use std::borrow::Cow;

use axum::http::Uri;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hearthdb_model::limits::KEY_BYTES_MAX;
use hearthdb_server::connections::parameters::{first_value, invalid_parameter};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::{Key, KeyRange};

use crate::extract::path::{check_key, validate_bound, validate_key};

/// In `next`, `after`, `start` and `end`, precedes the Base64 of a key that is not UTF-8. It is within the
/// prefix of internal keys, so no client's key starts with it.
const BINARY_CURSOR_PREFIX: &str = "\0hearth/base64/";

/// OpenAPI description of the parameters that [`Selection::from_query`] parses, except `key`.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RangeQuery {
    /// Selects the keys with this prefix, of up to 16,384 bytes. By default, all keys are selected.
    /// `start` and `end` narrow the selection.
    prefix: Option<String>,
    /// Selects the keys from this one on, in byte order. Each bound may be as long as a key, but
    /// the path and query must fit in 24 KiB.
    start: Option<String>,
    /// Selects the keys before this one. Must not sort before `start`.
    #[param(min_length = 1)]
    end: Option<String>,
}

/// The keys that a request selects.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) range: KeyRange,
    /// The parameters that selected the range, for error messages.
    pub(crate) field: &'static str,
}

impl Selection {
    /// Parses `key`, or `prefix`, `start` and `end`. The permission check and the handler both call
    /// this, so they cannot disagree. The handler must reject unknown and repeated parameters.
    pub(crate) fn from_query(uri: &Uri) -> Result<Self, Problem> {
        let (start, end) = (first_value(uri, "start")?, first_value(uri, "end")?);
        // An empty prefix restricts nothing.
        let prefix = first_value(uri, "prefix")?.filter(|prefix| !prefix.is_empty());
        let has_bound = start.is_some() || end.is_some();
        match first_value(uri, "key")? {
            None => {
                let field = if has_bound { "start and end" } else { "prefix" };
                Ok(Self { range: parse_range(prefix, start, end)?, field })
            }
            Some(key) if key.is_empty() => Err(invalid_parameter("key: must not be empty")),
            Some(_) if has_bound || prefix.is_some() => {
                Err(invalid_parameter("key: cannot be combined with prefix, start or end"))
            }
            Some(key) => {
                Ok(Self { range: KeyRange::single(validate_key("key", key)?), field: "key" })
            }
        }
    }
}

/// Returns the keys that have `prefix`, from `start` up to but excluding `end`. Each bound may be a cursor.
pub(crate) fn parse_range(
    prefix: Option<String>,
    start: Option<String>,
    end: Option<String>,
) -> Result<KeyRange, Problem> {
    let bound = |name, text: &str| {
        let bound = parse_cursor(name, text)?;
        // The successor of the longest key is a valid bound.
        let key = bound.strip_suffix(b"\0").filter(|key| key.len() == KEY_BYTES_MAX);
        check_key(name, Code::InvalidParameter, key.unwrap_or(&bound))?;
        Ok::<_, Problem>(bound)
    };
    let prefix = KeyRange::prefix(validate_bound("prefix", prefix.unwrap_or_default())?);
    let start = start.unwrap_or_default();
    let bounds = KeyRange {
        start: bound("start", &start)?,
        end: end.as_deref().map(|end| bound("end", end)).transpose()?,
    };
    match (&bounds.end, end) {
        (Some(key), _) if key.is_empty() => Err(invalid_parameter("end: must not be empty")),
        (Some(key), Some(end)) if bounds.start > *key => {
            Err(invalid_parameter(format!("start: {start:?} sorts after end ({end:?}). Swap them")))
        }
        _ => Ok(prefix.intersect(&bounds)),
    }
}

/// Returns the `next` that continues a listing after `key`.
pub(crate) fn to_cursor(key: &Key) -> Cow<'_, str> {
    match str::from_utf8(key) {
        Ok(text) => text.into(),
        Err(_) => {
            let encoded = BASE64_URL_SAFE_NO_PAD.encode(key);
            format!("{BINARY_CURSOR_PREFIX}{encoded}").into()
        }
    }
}

/// The inverse of [`to_cursor`].
pub(crate) fn parse_cursor(parameter: &str, cursor: &str) -> Result<Key, Problem> {
    let Some(encoded) = cursor.strip_prefix(BINARY_CURSOR_PREFIX) else {
        return Ok(cursor.into());
    };
    let key = BASE64_URL_SAFE_NO_PAD.decode(encoded).map_err(|error| {
        invalid_parameter(format!(
            "{parameter}: {cursor:?} is malformed ({error}). Pass the previous page's next unchanged"
        ))
    })?;
    Ok(key.into())
}

/// Like [`parse_range`], for the positions of an index. Any text is a valid bound.
pub(crate) fn position_range(
    prefix: Option<&str>,
    start: Option<&str>,
    end: Option<&str>,
) -> KeyRange {
    let bounds = KeyRange { start: start.unwrap_or_default().into(), end: end.map(Key::from) };
    KeyRange::prefix(prefix.unwrap_or_default()).intersect(&bounds)
}
