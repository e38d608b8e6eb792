//! `/v1/tokens`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};

use crate::open_enum::open_enum;
#[cfg(feature = "openapi")]
use crate::schema::TimeToLive;

/// Role of a credential. Each role includes the permissions of the preceding ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read data and use the compute endpoints.
    Read,
    /// Modify data.
    Write,
    /// Manage members and tokens, take backups and view logs.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}

impl FromStr for Role {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        [Self::Read, Self::Write, Self::Admin]
            .into_iter()
            .find(|role| role.to_string() == text)
            .ok_or(())
    }
}

/// A request to create a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// A unique name: 1 to 64 letters, digits, dots, dashes or underscores.
    #[cfg_attr(feature = "openapi", schema(pattern = "^[A-Za-z0-9._-]{1,64}$"))]
    pub name: String,
    /// The token's role. Each role includes the permissions of the previous ones.
    pub role: Role,
    /// Prefixes of the keys, age lists, locks and elections that the token may access. Empty means
    /// no restriction. Not allowed for `admin`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 32, min_length = 1, max_length = 16384))]
    pub prefixes: Vec<String>,
    /// Validity period, such as `30d`. By default, the token is valid until it is revoked.
    #[cfg_attr(feature = "openapi", schema(inline, value_type = Option<TimeToLive>))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

/// A new token, with its secret.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreatedToken {
    /// The token's metadata.
    #[serde(flatten)]
    pub info: TokenInfo,
    /// The secret, for use in `Authorization: Bearer`. It cannot be retrieved again.
    pub token: String,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenInfo {
    /// Token ID: 16 hexadecimal digits that also appear in the token itself.
    pub id: String,
    /// Token name.
    pub name: String,
    /// The token's role. Null if the token was created by a newer release, in which case this node
    /// does not accept it.
    #[serde(default, deserialize_with = "known_role")]
    pub role: Option<Role>,
    /// Key prefixes that the token can access. If empty, it can access all keys.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub prefixes: Vec<String>,
    /// Time until the token expires. Null if it is valid until revoked.
    pub expires_in_ms: Option<u64>,
    /// Whether the token has expired. An expired cluster token remains listed for up to 30 days.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub expired: bool,
    /// The source that defines the token.
    pub source: TokenSource,
}

/// Parses a role that this version does not know as `None`.
fn known_role<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Role>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.and_then(|role| role.parse().ok()))
}

open_enum! {
    /// The storage location of a token.
    pub enum TokenSource {
        /// In the replicated store, on every node.
        Cluster,
        /// In this node's `security.tokens` file.
        Configuration,
        /// A client certificate listed in the `security.tokens` file. It has no ID, and its expiry
        /// is not shown.
        Certificate,
    }
}

/// All tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TokenList {
    /// The store's revision that the list reflects.
    pub revision: u64,
    /// The tokens.
    pub items: Vec<TokenInfo>,
}

/// Returns `text` without the words that look like an API token or a login token, even a mistyped
/// one. A password has no such shape, so never print input that may be one.
pub fn redact(text: &str) -> String {
    /// The shortest secret, that of a login token, has 43 characters.
    const SECRET_CHARS_MIN: usize = 40;
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"_.-".contains(c);
    let is_base64_secret = |part: &str| {
        part.len() >= SECRET_CHARS_MIN
            && part.contains(char::is_uppercase)
            && part.contains(char::is_lowercase)
    };
    let parts = text.split_inclusive(is_separator).flat_map(|part| {
        let word = part.trim_end_matches(is_separator);
        let digits = word.bytes().filter(u8::is_ascii_hexdigit).count();
        let is_secret = word.contains('_') && digits >= SECRET_CHARS_MIN
            || word.split('.').skip(1).any(is_base64_secret);
        [if is_secret { "REDACTED" } else { word }, &part[word.len()..]]
    });
    parts.collect()
}
