//! Parses keys and names from paths and queries: percent-encoded UTF-8 of limited length.

use std::borrow::Cow;
use std::ops::Deref;

use axum::http::Uri;
use hearth_node::request::problem::{Code, Problem};
use hearth_node::server::parameters::percent_decode;
use hearth_raft::{INTERNAL_KEY_PREFIX, KEY_BYTES_MAX, NAME_BYTES_MAX};

/// Returns the percent-decoded key that follows `/v1/kv/` in the path.
pub fn key(uri: &Uri) -> Result<Cow<'_, str>, Problem> {
    validate_key("key", decode_path_suffix("key", Code::InvalidKey, uri, "/v1/kv/")?)
}

/// Validates a key or key prefix. It must be at most [`KEY_BYTES_MAX`] bytes long and must not
/// overlap the internal keys.
pub(crate) fn validate_key<K: Deref<Target = str>>(field: &str, key: K) -> Result<K, Problem> {
    if key.len() > KEY_BYTES_MAX {
        let detail = format!("{field}: {} bytes; the limit is {KEY_BYTES_MAX}", key.len());
        return Err(Problem::new(Code::KeyTooLong, detail));
    }
    // Also reject a prefix of the reserved prefix, since it would match the internal keys.
    if key.starts_with('\0')
        && (key.starts_with(INTERNAL_KEY_PREFIX) || INTERNAL_KEY_PREFIX.starts_with(&*key))
    {
        let code = if matches!(field, "prefix" | "start" | "end") {
            Code::InvalidParameter
        } else {
            Code::InvalidKey
        };
        return Err(Problem::new(
            code,
            format!(
                "{field}: keys that start with {INTERNAL_KEY_PREFIX:?} are reserved for internal \
                 use"
            ),
        ));
    }
    Ok(key)
}

/// Returns the percent-decoded name that follows `/age/` in the path.
pub fn name(uri: &Uri) -> Result<String, Problem> {
    validate_name("name", decode_path_suffix("name", Code::InvalidName, uri, "/age/")?.into_owned())
}

/// Returns the percent-decoded lock name that follows `/v1/locks/` or `/v1/elections/` in the path.
pub fn lock(uri: &Uri) -> Result<String, Problem> {
    let prefix =
        if uri.path().starts_with("/v1/elections/") { "/v1/elections/" } else { "/v1/locks/" };
    validate_lock_name(
        "name",
        decode_path_suffix("name", Code::InvalidName, uri, prefix)?.into_owned(),
    )
}

/// Validates a lock name, which must be a valid name without NUL bytes.
pub(crate) fn validate_lock_name(field: &str, name: String) -> Result<String, Problem> {
    if name.contains('\0') {
        return Err(Problem::new(
            Code::InvalidName,
            format!("{field}: must not contain a NUL byte"),
        ));
    }
    validate_name(field, name)
}

/// Validates that a name is 1 to [`NAME_BYTES_MAX`] bytes long.
pub fn validate_name(field: &str, name: String) -> Result<String, Problem> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(name);
    }
    let detail = format!("{field}: {} bytes; must be 1 to {NAME_BYTES_MAX}", name.len());
    Err(Problem::new(Code::InvalidName, detail))
}

fn decode_path_suffix<'a>(
    field: &str,
    code: Code,
    uri: &'a Uri,
    prefix: &str,
) -> Result<Cow<'a, str>, Problem> {
    match percent_decode(field, code, uri.path().strip_prefix(prefix).unwrap_or_default())? {
        text if text.is_empty() => Err(Problem::new(code, format!("{field}: must not be empty"))),
        text => Ok(text),
    }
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
