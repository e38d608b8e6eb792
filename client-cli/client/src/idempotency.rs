//! Idempotency keys, which make writes safe to retry.

use std::fmt;
use std::str::FromStr;

/// Identifies one write. However often the write is sent with this key, the cluster applies it once
/// and returns the same response.
///
/// The cluster caches that response for `idempotency.window`, ten minutes by default. A different
/// request with the same key is rejected with 422 `idempotency_key_reused`.
///
/// Invariant: 1..=128 visible ASCII characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IdempotencyKey(String);

/// The text is not 1..=128 visible ASCII characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an idempotency key must be 1 to {BYTES_MAX} visible ASCII characters, without spaces")]
pub struct IdempotencyKeyError;

/// Maximum key length, in bytes.
const BYTES_MAX: usize = 128;

impl IdempotencyKey {
    /// Generates a unique key: 128 random bits, in hexadecimal.
    pub fn random() -> Self {
        Self(format!("{:032x}", rand::random::<u128>()))
    }

    /// Returns the key as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for IdempotencyKey {
    type Err = IdempotencyKeyError;

    fn from_str(text: &str) -> Result<Self, IdempotencyKeyError> {
        let is_valid = (1..=BYTES_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic());
        if is_valid { Ok(Self(text.to_owned())) } else { Err(IdempotencyKeyError) }
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The response to a write that accepts an idempotency key. Dereferences to the response body.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[serde(transparent)]
pub struct WriteResult<T> {
    /// The response body.
    pub body: T,
    /// Whether this is the cached response to an earlier request with the same idempotency key.
    #[serde(skip)]
    pub replayed: bool,
    /// Whether this was a large transaction, and the cluster also serves other requests.
    #[serde(skip)]
    pub is_cluster_busy: bool,
}

impl<T> std::ops::Deref for WriteResult<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.body
    }
}

#[cfg(test)]
mod tests {
    use super::IdempotencyKey;

    #[test]
    fn keys_are_visible_ascii() {
        for (text, valid) in [
            ("order-1", true),
            ("~!\"", true),
            (&"k".repeat(128), true),
            (&"k".repeat(129), false),
            ("", false),
            ("a b", false),
            ("é", false),
            ("a\n", false),
        ] {
            assert_eq!(text.parse::<IdempotencyKey>().is_ok(), valid, "{text:?}");
        }
    }

    #[test]
    fn random_keys_are_valid_and_differ() {
        let (first, second) = (IdempotencyKey::random(), IdempotencyKey::random());
        assert_ne!(first, second);
        assert_eq!(first.as_str().parse(), Ok(first));
    }
}
