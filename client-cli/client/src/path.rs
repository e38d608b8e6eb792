//! Encoding of keys and names in URL paths, and of query parameters.

use std::fmt::Display;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::error::Error;

/// All characters except the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Appends `name` to `base` as a single path segment.
///
/// Slashes are encoded as `%2F` so that leading and repeated slashes are preserved. The components
/// `.` and `..` are also encoded so that no intermediary resolves them.
///
/// Fails with [`Error::Usage`] if `name` is empty, because the path would match a different route.
pub fn resource_path(base: &str, resource_kind: &str, name: &str) -> Result<String, Error> {
    if name.is_empty() {
        return Err(Error::Usage(format!("the {resource_kind} must not be empty")));
    }
    let parts: Vec<String> = name.split('/').map(encode_component).collect();
    Ok(format!("{base}/{}", parts.join("%2F")))
}

/// Percent-encodes one slash-separated component.
fn encode_component(part: &str) -> String {
    match part {
        "." => "%2E".to_owned(),
        ".." => "%2E%2E".to_owned(),
        _ => utf8_percent_encode(part, RESERVED).to_string(),
    }
}

/// Builder for a request path and its query string.
#[derive(Debug)]
pub struct Query(String);

impl Query {
    /// Creates a query for `path` with no parameters.
    pub fn new(path: impl Into<String>) -> Self {
        Self(path.into())
    }

    /// Appends a parameter.
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.push_str(name);
        self.0.push('=');
        self.0.extend(utf8_percent_encode(&value.to_string(), RESERVED));
        self
    }

    /// Appends a parameter if it has a value.
    pub(crate) fn with_optional(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Appends `name=true` if `is_set`.
    pub(crate) fn with_flag(self, name: &str, is_set: bool) -> Self {
        self.with_optional(name, is_set.then_some(true))
    }

    /// Appends the parameters that select keys: each of `bounds` that is set, and `prefix` unless
    /// it is empty and a bound is set.
    pub(crate) fn with_keys(mut self, prefix: &str, bounds: &[(&str, &Option<String>)]) -> Self {
        if !prefix.is_empty() || bounds.iter().all(|(_, bound)| bound.is_none()) {
            self = self.with("prefix", prefix);
        }
        for (name, bound) in bounds {
            self = self.with_optional(name, bound.as_ref());
        }
        self
    }

    /// Returns the path and query string.
    pub fn finish(self) -> String {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::{Query, resource_path};

    #[test]
    fn key_round_trips_as_single_segment() {
        for (key, path) in [
            ("plain", "/v1/kv/plain"),
            ("a-b_c~d.e", "/v1/kv/a-b_c~d.e"),
            ("a/b", "/v1/kv/a%2Fb"),
            ("/lead", "/v1/kv/%2Flead"),
            ("a//b/", "/v1/kv/a%2F%2Fb%2F"),
            (".", "/v1/kv/%2E"),
            ("..", "/v1/kv/%2E%2E"),
            ("a/../b/./c", "/v1/kv/a%2F%2E%2E%2Fb%2F%2E%2Fc"),
            ("...", "/v1/kv/..."),
            ("50% ?#&+=", "/v1/kv/50%25%20%3F%23%26%2B%3D"),
            ("é\n\"", "/v1/kv/%C3%A9%0A%22"),
        ] {
            let encoded = resource_path("/v1/kv", "key", key).unwrap();
            assert_eq!(encoded, path, "{key:?}");
            let segment = encoded.strip_prefix("/v1/kv/").unwrap();
            let decoded = percent_encoding::percent_decode_str(segment).decode_utf8().unwrap();
            assert_eq!(decoded, key);
        }
    }

    #[test]
    fn parameters_are_encoded() {
        assert_eq!(Query::new("/p").finish(), "/p");
        let query =
            Query::new(resource_path("/v1/kv", "key", "a?b").unwrap()).with("prefix", "a/b +&=é");
        assert_eq!(
            query.with("n", "1").finish(),
            "/v1/kv/a%3Fb?prefix=a%2Fb%20%2B%26%3D%C3%A9&n=1"
        );
    }
}
