//! `/v1/kv` and `/v1/compact`: keys, pages of keys and their history.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::encoding::Base64;

/// Maximum number of keys per page.
pub const PAGE_KEYS_MAX: u16 = 1000;

/// The result of a put.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PutResponse {
    /// The key that was written.
    pub key: String,
    /// The key's revision, which is also its ETag.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub revision: u64,
    /// Whether the put created the key.
    pub created: bool,
}

/// The result of a prefix delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeletePrefixResponse {
    /// Number of keys deleted.
    pub deleted: u64,
    /// The store revision after the delete.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub revision: u64,
}

/// A page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyPage<'a> {
    /// The store revision that the whole page reflects.
    pub revision: u64,
    /// The keys, in the requested order.
    pub items: Vec<KeyItem<'a>>,
    /// The common prefixes, in the requested order. Present only with `delimiter`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefixes: Option<Vec<PrefixItem<'a>>>,
    /// The value of `after` for the next page, to be passed unchanged. Null on the last page.
    pub next: Option<Cow<'a, str>>,
    /// Number of keys in the whole range, regardless of `after` and `limit`. Present only with
    /// `count=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
}

/// A common prefix in a page. It stands for all keys that begin with it, like a folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PrefixItem<'a> {
    /// The prefix, from the start of the keys up to and including the delimiter.
    pub prefix: Cow<'a, str>,
    /// The exact prefix in Base64. Present only if the prefix is not UTF-8, in which case `prefix`
    /// has replacement characters and does not identify it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub prefix_base64: Option<Base64<Cow<'a, [u8]>>>,
    /// Number of keys that begin with the prefix, at any depth. Present only with `count=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
}

/// A key in a page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyItem<'a> {
    /// The key.
    pub key: Cow<'a, str>,
    /// The exact key in Base64. Present only if the key is not UTF-8, in which case `key` has
    /// replacement characters and does not identify it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub key_base64: Option<Base64<Cow<'a, [u8]>>>,
    /// The revision of the key's last write, which is also its ETag.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub revision: u64,
    /// The revision of the write that created the key.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub created_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required = true, minimum = 1))]
    pub version: u64,
    /// The size of the value in bytes.
    pub size: usize,
    /// The stored media type. Null if the key was written without one.
    pub content_type: Option<Cow<'a, str>>,
    /// Milliseconds until the key expires. Null if the key has no TTL.
    pub expires_in_ms: Option<u64>,
    /// The session that the key is attached to. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
    /// The value in Base64. Present with `values=true` or `text=true`, unless `text` has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub value: Option<Base64<Cow<'a, [u8]>>>,
    /// The value, if it is text and the request had `text=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<Cow<'a, str>>,
}

/// A request to discard history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CompactRequest {
    /// The oldest revision to keep readable.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub revision: u64,
    /// Whether to discard the history even if it is held. That fires an alert.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub override_hold: bool,
}

/// The result of a compaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CompactResponse {
    /// The oldest readable revision. It exceeds the requested one if the history had already been
    /// compacted further.
    pub oldest_revision: u64,
}
