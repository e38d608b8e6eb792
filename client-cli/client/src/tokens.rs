//! API tokens: `/v1/tokens`. Creating, listing and revoking tokens requires the role
//! [`Role::Admin`].

use std::fmt;
use std::time::Duration;

use hyper::Method;
use serde::{Deserialize, Deserializer, Serialize};

use crate::client::{Call, Client};
use crate::error::Error;
use crate::options::Token;
use crate::path::resource_path;
use crate::retry::RequestKind;
use crate::wire::{format_ms, ms};

const TOKENS: &str = "/v1/tokens";

/// The permissions of a token. Each role includes the permissions of the preceding ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Read, list and watch keys and ages, and run computations
    Read,
    /// All read permissions, and modify keys and ages
    Write,
    /// All write permissions, and manage the cluster and its tokens and read its logs
    Admin,
    /// A role that this client does not recognize.
    #[serde(other)]
    Unknown,
}

/// Parameters for creating a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewToken {
    /// Unique name of 1 to 64 letters, digits, dots, dashes and underscores.
    pub name: String,
    /// Role granted by the token.
    pub role: Role,
    /// Key prefixes that the token can access. If empty, it can access all keys.
    pub prefixes: Vec<String>,
    /// Lifetime of the token. If `None`, it is valid until revoked.
    pub ttl: Option<Duration>,
}

/// Wire format of [`NewToken`].
#[derive(Serialize)]
struct CreateTokenBody<'a> {
    name: &'a str,
    role: Role,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    prefixes: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<String>,
}

/// A newly created token, including its secret.
#[derive(Debug, Clone, Deserialize)]
pub struct CreatedToken {
    /// Token metadata.
    #[serde(flatten)]
    pub info: TokenInfo,
    /// The secret. The cluster stores only its hash, so it cannot be retrieved again.
    pub token: Token,
}

/// Token metadata, without the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Token ID: 16 hexadecimal digits that also appear in the token itself.
    pub id: String,
    /// Token name.
    pub name: String,
    /// Role granted by the token.
    #[serde(deserialize_with = "role")]
    pub role: Role,
    /// Key prefixes that the token can access. If empty, it can access all keys.
    #[serde(default)]
    pub prefixes: Vec<String>,
    /// Remaining lifetime. If `None`, the token is valid until revoked.
    #[serde(rename = "expires_in_ms", default, with = "ms")]
    pub expires_in: Option<Duration>,
    /// Whether the token has expired.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// Origin of the token, or `None` for a newly created one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<TokenSource>,
}

/// Deserializes a role. A node that does not recognize the role sends `null`.
fn role<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or(Role::Unknown))
}

/// The origin of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenSource {
    /// Stored in the cluster and known to every node.
    Cluster,
    /// Defined in a file on the responding node. It can be revoked only by editing that file.
    Configuration,
    /// A client certificate listed in the node's token file.
    Certificate,
    /// A source that this client does not recognize.
    #[serde(other)]
    Unknown,
}

/// A list of all tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenList {
    /// Current store revision.
    pub revision: u64,
    /// The tokens.
    pub items: Vec<TokenInfo>,
}

impl fmt::Display for Role {
    /// Formats the role as it appears in files, certificates and requests.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Unknown => "unknown",
        })
    }
}

impl fmt::Display for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cluster => "cluster",
            Self::Configuration => "configuration",
            Self::Certificate => "certificate",
            Self::Unknown => "unknown",
        })
    }
}

impl Client {
    /// Creates a token. Fails with `name_taken` if the name is already in use.
    ///
    /// The request is not retried, because the secret is lost along with the response. After
    /// [`Error::OutcomeUnknown`], revoke the token by name.
    pub async fn create_token(&self, new: &NewToken) -> Result<CreatedToken, Error> {
        let NewToken {
            name,
            role,
            prefixes,
            ttl,
        } = new;
        let body = CreateTokenBody {
            name,
            role: *role,
            prefixes,
            ttl: ttl.map(format_ms),
        };
        self.call(Call::write(Method::POST, TOKENS, None).json(&body)?)
            .await?
            .json()
    }

    /// Returns all tokens stored in the cluster, plus those configured on the responding node.
    pub async fn tokens(&self) -> Result<TokenList, Error> {
        self.call(Call::get(RequestKind::Read, TOKENS))
            .await?
            .json()
    }

    /// Revokes a token by name or ID. Fails with `token_not_found` if it does not exist, or with
    /// `token_configured` if it is defined in a node's configuration.
    pub async fn revoke_token(&self, token: &str) -> Result<(), Error> {
        self.call(Call::write(
            Method::DELETE,
            resource_path(TOKENS, "token", token)?,
            None,
        ))
        .await?;
        Ok(())
    }
}
