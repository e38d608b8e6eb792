//! The output format of a token's metadata.

use hearth_client::tokens::{TokenInfo, TokenSource};
use serde::Serialize;

/// A token as printed, without its secret.
#[derive(Serialize)]
pub(super) struct TokenOutput {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) role: String,
    pub(super) prefixes: Vec<String>,
    pub(super) expires_in_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) expired: bool,
    pub(super) source: TokenSource,
}

impl From<TokenInfo> for TokenOutput {
    fn from(token: TokenInfo) -> Self {
        Self {
            id: token.id,
            name: token.name,
            role: token.role.map_or_else(|| "unknown".to_owned(), |role| role.to_string()),
            prefixes: token.prefixes,
            expires_in_ms: token.expires_in_ms,
            expired: token.expired,
            source: token.source,
        }
    }
}
