//! Keys and names: decodes them from paths, and validates them wherever they occur.
//!
//! axum's `Path` extractor is not used, because it accepts a malformed escape such as `%zz`. A client
//! that forgot to encode a key would then get no error. The permission check and the handler call
//! the same function, so they cannot disagree.

use std::borrow::Cow;

use axum::http::Uri;
use hearthdb_model::index::IndexDefinition;
use hearthdb_model::limits::{KEY_BYTES_MAX, NAME_BYTES_MAX};
use hearthdb_server::connections::parameters::percent_decode;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::key::INTERNAL_KEY_PREFIX;

/// Returns the key in `/v1/kv/{*key}` or `/v1/history/{*key}`.
pub fn key(uri: &Uri) -> Result<Cow<'_, str>, Problem> {
    let key = decode("key", Code::InvalidKey, skip_segments(uri, 2))?;
    check_key("key", Code::InvalidKey, key.as_bytes()).map(|()| key)
}

/// Returns the name in `/age/{*name}`.
pub fn name(uri: &Uri) -> Result<String, Problem> {
    let name = decode("name", Code::InvalidName, skip_segments(uri, 1))?;
    validate_name("name", name.into_owned())
}

/// Returns the name in `/v1/locks/{*name}` or `/v1/elections/{*name}`.
pub fn lock(uri: &Uri) -> Result<String, Problem> {
    let name = decode("name", Code::InvalidName, skip_segments(uri, 2))?;
    validate_lock_name("name", name.into_owned())
}

/// Returns the index in `/v1/indexes/{*index}`.
pub(crate) fn index(uri: &Uri) -> Result<IndexDefinition, Problem> {
    let name = decode("index", Code::InvalidName, skip_segments(uri, 2))?;
    name.parse().map_err(|reason: String| Problem::new(Code::InvalidName, reason))
}

/// Like [`index`], for a query. Its internal name tells how the client has encoded the positions.
pub(crate) fn queried_index(uri: &Uri) -> Result<IndexDefinition, Problem> {
    let name = decode("index", Code::InvalidName, skip_segments(uri, 2))?;
    IndexDefinition::from_internal_name(&name)
        .map_err(|reason| Problem::new(Code::InvalidName, reason))
}

/// Returns the prefix in `/v1/tables/{*table}`.
pub(crate) fn table(uri: &Uri) -> Result<Cow<'_, str>, Problem> {
    let prefix = decode("table", Code::InvalidName, skip_segments(uri, 2))?;
    check_key("table", Code::InvalidName, prefix.as_bytes()).map(|()| prefix)
}

/// Validates a key in a query or a body.
pub(crate) fn validate_key(field: &str, key: String) -> Result<String, Problem> {
    check_key(field, Code::InvalidKey, key.as_bytes()).map(|()| key)
}

/// Validates a parameter that selects several keys: a prefix, or a bound of a range.
pub(crate) fn validate_bound(parameter: &str, bound: String) -> Result<String, Problem> {
    check_key(parameter, Code::InvalidParameter, bound.as_bytes()).map(|()| bound)
}

/// Validates that a name is 1 to [`NAME_BYTES_MAX`] bytes long.
pub fn validate_name(field: &str, name: String) -> Result<String, Problem> {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        let detail = format!("{field}: {} bytes; must be 1 to {NAME_BYTES_MAX}", name.len());
        return Err(Problem::new(Code::InvalidName, detail));
    }
    Ok(name)
}

/// Validates a lock name, which must be a valid name without NUL bytes.
pub(crate) fn validate_lock_name(field: &str, name: String) -> Result<String, Problem> {
    if name.contains('\0') {
        let detail = format!("{field}: must not contain a NUL byte");
        return Err(Problem::new(Code::InvalidName, detail));
    }
    validate_name(field, name)
}

/// Returns the encoded path after the `count` segments that selected the route.
fn skip_segments(uri: &Uri, count: usize) -> &str {
    let path = uri.path();
    path.match_indices('/').nth(count).map_or_default(|(slash, _)| &path[slash + 1..])
}

/// Percent-decodes `encoded`, which must not be empty.
fn decode<'a>(field: &str, code: Code, encoded: &'a str) -> Result<Cow<'a, str>, Problem> {
    if encoded.is_empty() {
        return Err(Problem::new(code, format!("{field}: must not be empty")));
    }
    percent_decode(field, code, encoded)
}

/// Fails if `key` is too long, or with `if_reserved` if it overlaps the internal keys.
pub(super) fn check_key(field: &str, if_reserved: Code, key: &[u8]) -> Result<(), Problem> {
    if key.len() > KEY_BYTES_MAX {
        let detail = format!("{field}: {} bytes; the limit is {KEY_BYTES_MAX}", key.len());
        return Err(Problem::new(Code::KeyTooLong, detail));
    }
    let internal = INTERNAL_KEY_PREFIX.as_bytes();
    if !key.is_empty() && internal.starts_with(key) || key.starts_with(internal) {
        let detail = format!(
            "{field}: keys that start with {INTERNAL_KEY_PREFIX:?} are reserved for internal use"
        );
        return Err(Problem::new(if_reserved, detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn encoded(text: &str, keep_slashes: bool) -> String {
        let all = utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        if keep_slashes { all.replace("%2F", "/") } else { all }
    }

    proptest! {
        /// Every valid key round-trips, whether or not its slashes are encoded.
        #[test]
        fn keys_round_trip(
            key_in in "\\PC{1,256}|[\u{0}-\u{7f}]{1,64}|[/.%]{1,16}",
            slashes: bool
        ) {
            prop_assume!(!INTERNAL_KEY_PREFIX.starts_with(&key_in));
            let uri = format!("/v1/kv/{}", encoded(&key_in, slashes)).parse().unwrap();
            prop_assert_eq!(key(&uri).unwrap(), key_in);
        }

        /// Names round-trip, up to their length limit.
        #[test]
        fn names_round_trip(name_in in "\\PC{1,100}") {
            let uri = format!("/age/{}", encoded(&name_in, false)).parse().unwrap();
            match name(&uri) {
                Ok(name) => prop_assert_eq!(name, name_in),
                Err(problem) => prop_assert!(name_in.len() > NAME_BYTES_MAX, "{problem:?}"),
            }
        }

        /// No path makes the parsers panic. Accepted values are within the limits, and accepted
        /// keys round-trip.
        #[test]
        fn arbitrary_paths_parse_safely(
            tail in vec(prop_oneof![Just(b'%'), Just(b'/'), any::<u8>()], 0..80)
        ) {
            for prefix in ["/v1/kv/", "/age/", "/"] {
                let Ok(uri) = Uri::try_from([prefix.as_bytes(), &tail].concat()) else { continue };
                if let Ok(parsed) = key(&uri) {
                    prop_assert!((1..=KEY_BYTES_MAX).contains(&parsed.len()));
                    let reencoded = format!("/v1/kv/{}", encoded(&parsed, true)).parse().unwrap();
                    prop_assert_eq!(key(&reencoded).unwrap(), parsed);
                }
                if let Ok(parsed) = name(&uri) {
                    prop_assert!((1..=NAME_BYTES_MAX).contains(&parsed.len()));
                }
            }
        }
    }
}
