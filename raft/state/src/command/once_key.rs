//! The keys of the [records](crate::state::once) of exactly-once routes.

use crate::command::key::{INLINE_BYTES_MAX, Key};

/// Followed by the ID of a record.
pub(crate) const ONCE_PREFIX: &str = "\u{0}hearth/~";
pub(crate) const ID_BYTES: usize = 13;
const _: () = assert!(ONCE_PREFIX.len() + ID_BYTES <= INLINE_BYTES_MAX, "a key would allocate");

/// The start of an ID.
pub type UserHash = [u8; 4];

/// Returns the key of a record. `id` is four bytes of a hash of the user, and nine of the request.
pub fn once_key(id: [u8; ID_BYTES]) -> Key {
    [ONCE_PREFIX.as_bytes(), &id].concat().into()
}

/// Returns whether `key` is the result of [`once_key`].
pub fn is_once_key(key: &[u8]) -> bool {
    user_of(key).is_some()
}

/// Returns the user of a record's key.
pub fn user_of(key: &[u8]) -> Option<UserHash> {
    key.strip_prefix(ONCE_PREFIX.as_bytes())?.first_chunk().copied()
}
