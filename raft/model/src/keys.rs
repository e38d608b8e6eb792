//! The prefixes of the keys that the server keeps for itself. They are frozen.

/// Prefix of internal keys, such as those that store tokens. They are written and stored like any
/// other key, but are hidden from watchers. Any API that accepts keys from clients must reject
/// them.
pub const INTERNAL_KEY_PREFIX: &str = "\0hearth/";
/// Prefix of the internal keys that hold the ID and the phase of each index, by name.
pub const INDEX_PREFIX: &str = "\0hearth/indexes/";
