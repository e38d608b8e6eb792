//! Query parameter parsing. Parameters are percent-decoded, and unknown or repeated ones are
//! rejected.

use std::borrow::Cow;
use std::str::FromStr;
use std::time::Duration;

use axum::http::Uri;
use hearthdb_api::text::quantity::parse_duration;
use percent_encoding::percent_decode_str;

use crate::request::caller::Consistency;
use crate::request::problem::{Code, Problem};

/// Query parameters of one request.
pub struct Parameters(Vec<(&'static str, String)>);

impl Parameters {
    /// Parses the query. A `+` is decoded as a space, as in HTML forms and most clients.
    ///
    /// # Errors
    /// Fails, naming the parameter, if it is not in `known`, is repeated, or is badly encoded. A
    /// misspelled parameter must not be silently ignored.
    pub fn parse(uri: &Uri, known: &[&'static str]) -> Result<Self, Problem> {
        Self::parse_with_repeated(uri, known, &[])
    }

    /// Like [`Parameters::parse`], but ignores the parameters that are not in `known`.
    pub fn parse_known(uri: &Uri, known: &[&'static str]) -> Result<Self, Problem> {
        let is_known = |pair: &&str| {
            let name = pair.split_once('=').map_or(*pair, |(name, _)| name);
            known.contains(&&*percent_decode_str(name).decode_utf8_lossy())
        };
        Self::from_pairs(pairs(uri).filter(is_known), known, &[])
    }

    /// Parses the query, allowing the parameters in `repeated` to occur more than once.
    ///
    /// # Errors
    /// See [`Parameters::parse`].
    pub fn parse_with_repeated(
        uri: &Uri,
        known: &[&'static str],
        repeated: &[&str],
    ) -> Result<Self, Problem> {
        Self::from_pairs(pairs(uri), known, repeated)
    }

    fn from_pairs<'a>(
        pairs: impl Iterator<Item = &'a str>,
        known: &[&'static str],
        repeated: &[&str],
    ) -> Result<Self, Problem> {
        let mut parsed: Vec<(&'static str, String)> = Vec::new();
        for pair in pairs {
            let (raw_name, raw_value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = percent_decode("parameter", Code::InvalidParameter, raw_name)?;
            let Some(name) = known.iter().find(|known| **known == name) else {
                return Err(invalid_parameter(format!("{name}: unknown parameter")));
            };
            if !repeated.contains(name) && parsed.iter().any(|(other, _)| other == name) {
                return Err(invalid_parameter(format!("{name}: specified more than once")));
            }
            parsed.push((name, decode_value(name, raw_value)?));
        }
        Ok(Self(parsed))
    }

    /// Returns the value of `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.get_all(name).next()
    }

    /// Returns all values of `name`.
    pub fn get_all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| *key == name).map(|(_, value)| value.as_str())
    }

    /// Parses `name` as `true` or `false`, defaulting to false.
    pub fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.get(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => {
                Err(invalid_parameter(format!("{name}: expected true or false, got {other:?}")))
            }
        }
    }

    /// Parses `name` as an integer from `min` to `max`.
    pub fn number(&self, name: &str, min: u64, max: u64) -> Result<Option<u64>, Problem> {
        let Some(text) = self.get(name) else {
            return Ok(None);
        };
        match parse_digits(text).filter(|number| (min..=max).contains(number)) {
            Some(number) => Ok(Some(number)),
            None => Err(invalid_parameter(format!(
                "{name}: {text:?} is not an integer from {min} to {max}"
            ))),
        }
    }

    /// Parses `limit`, the number of items to return.
    pub fn limit(&self, default: u64, max: u64) -> Result<usize, Problem> {
        let limit = self.number("limit", 1, max)?.unwrap_or(default);
        Ok(usize::try_from(limit).unwrap_or(1))
    }

    /// Parses `name` as a duration, such as `500ms`.
    pub fn duration(&self, name: &str) -> Result<Option<Duration>, Problem> {
        let Some(text) = self.get(name) else {
            return Ok(None);
        };
        parse_duration(text)
            .map(Some)
            .map_err(|error| invalid_parameter(format!("{name}: {error}")))
    }
}

fn pairs(uri: &Uri) -> impl Iterator<Item = &str> {
    uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty())
}

/// Returns the first value of `name`, ignoring all other parameters.
///
/// # Errors
/// Fails if the query is badly encoded.
pub fn first_value(uri: &Uri, name: &'static str) -> Result<Option<String>, Problem> {
    for pair in pairs(uri) {
        let (raw_name, raw_value) = pair.split_once('=').unwrap_or((pair, ""));
        if percent_decode("parameter", Code::InvalidParameter, raw_name)? == name {
            return decode_value(name, raw_value).map(Some);
        }
    }
    Ok(None)
}

/// Decodes a query value, treating `+` as a space.
fn decode_value(name: &str, raw: &str) -> Result<String, Problem> {
    // Replace before decoding, so that `%2B` stays a plus sign.
    let raw =
        if raw.contains('+') { Cow::Owned(raw.replace('+', " ")) } else { Cow::Borrowed(raw) };
    percent_decode(name, Code::InvalidParameter, &raw).map(Cow::into_owned)
}

/// Rejects any query, so that a misspelled parameter is not silently ignored.
pub fn reject_query(uri: &Uri) -> Result<(), Problem> {
    match uri.query() {
        None | Some("") => Ok(()),
        Some(query) => {
            Err(invalid_parameter(format!("{query}: this route takes no query parameters")))
        }
    }
}

/// Parses a decimal integer. Unlike `str::parse`, it rejects a leading plus sign.
pub fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_digits)
}

/// Returns an `invalid_parameter` problem.
pub fn invalid_parameter(detail: impl Into<Cow<'static, str>>) -> Problem {
    Problem::new(Code::InvalidParameter, detail)
}

/// Percent-decodes `raw`, without checking its length.
pub fn percent_decode<'a>(field: &str, code: Code, raw: &'a str) -> Result<Cow<'a, str>, Problem> {
    // Reject a percent sign without two hex digits, which the decoder would treat as a literal.
    let mut rest = raw.as_bytes();
    while let Some(offset) = rest.iter().position(|byte| *byte == b'%') {
        if !rest
            .get(offset + 1..offset + 3)
            .is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit))
        {
            return Err(Problem::new(
                code,
                format!("{field}: % must be followed by two hexadecimal digits"),
            ));
        }
        rest = &rest[offset + 3..];
    }
    percent_decode_str(raw)
        .decode_utf8()
        .map_err(|_| Problem::new(code, format!("{field}: not valid UTF-8")))
}

/// Returns whether a request asks to wait, as for a lock.
pub fn has_wait(uri: &Uri) -> bool {
    matches!(first_value(uri, "wait"), Ok(Some(_)))
}

impl Consistency {
    /// Query parameters that select the consistency level.
    pub const PARAMETERS: [&str; 2] = ["consistency", "max_staleness"];

    /// Returns the level that the parameters select, defaulting to linearizable.
    pub fn from_parameters(parameters: &Parameters) -> Result<Self, Problem> {
        match (parameters.get("consistency"), parameters.duration("max_staleness")?) {
            (None, None) | (Some("linearizable"), None) => Ok(Self::Linearizable),
            (None, Some(staleness_max)) => Ok(Self::BoundedStaleness(staleness_max)),
            (Some("local"), None) => Ok(Self::Local),
            (Some(_), Some(_)) => {
                Err(invalid_parameter("consistency and max_staleness are mutually exclusive"))
            }
            (Some(other), None) => Err(invalid_parameter(format!(
                "consistency: expected linearizable or local, got {other:?}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_values() {
        let uri = Uri::from_static("/?prefix=a%2Fb+c%2B&&limit=10");
        let parameters = Parameters::parse(&uri, &["prefix", "limit"]).unwrap();
        assert_eq!(parameters.get("prefix"), Some("a/b c+"));
        assert_eq!(parameters.limit(1, 10).unwrap(), 10);
    }
}
