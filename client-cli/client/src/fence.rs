//! Fences, which make a write conditional on holding a lock. See
//! [`Client::fenced`](crate::client::Client::fenced).

use std::str::FromStr;

/// A percent-encoded lock name and a fencing token, as returned by
/// [`AcquiredLock::if_fence_value`](crate::locks::AcquiredLock::if_fence_value).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence(String);

/// The text is not of the form `LOCK/TOKEN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a percent-encoded lock name and a fencing token, such as jobs/17")]
pub struct InvalidFence;

impl Fence {
    /// Returns the value of the `If-Fence` header.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the decoded name of the lock, and the token.
    pub(crate) fn parts(&self) -> (String, u64) {
        let (name, token) = self.0.rsplit_once('/').unwrap_or_default();
        let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
        (name.into_owned(), token.parse().unwrap_or_default())
    }
}

impl FromStr for Fence {
    type Err = InvalidFence;

    fn from_str(text: &str) -> Result<Self, InvalidFence> {
        let (name, token) = text.rsplit_once('/').ok_or(InvalidFence)?;
        let valid_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
        let valid_token = !token.starts_with('+') && token.parse::<u64>().is_ok();
        if valid_name && valid_token { Ok(Self(text.to_owned())) } else { Err(InvalidFence) }
    }
}
