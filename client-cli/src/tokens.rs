//! Tokens of the cluster: `/v1/tokens`. Who makes, lists and revokes them needs the role [`Role::Admin`].

use std::fmt;
use std::time::Duration;

use hyper::Method;
use serde::{Deserialize, Deserializer, Serialize};

use crate::client::{Call, Client};
use crate::error::Error;
use crate::options::Token;
use crate::path::below;
use crate::retry::Kind;
use crate::wire::{ms, ms_text};

const TOKENS: &str = "/v1/tokens";

/// What the bearer of a token may do; each role may do what those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Read, list and watch keys and ages, and compute
    Read,
    /// Change them as well
    Write,
    /// Change the cluster and its tokens, and see its logs
    Admin,
    /// A role that this client does not know.
    #[serde(other)]
    #[value(skip)]
    Unknown,
}

/// A token that is to be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewToken {
    /// 1 to 64 letters, digits, dots, dashes and underscores; unique among the tokens.
    pub name: String,
    /// What it is good for.
    pub role: Role,
    /// It reaches only keys that begin with one of these; none: every key.
    pub prefixes: Vec<String>,
    /// How long it is good; `None`: until it is revoked.
    pub ttl: Option<Duration>,
}

/// [`NewToken`] as it is sent.
#[derive(Serialize)]
struct Body<'a> {
    name: &'a str,
    role: Role,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    prefixes: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<String>,
}

/// A token that was made.
#[derive(Debug, Clone, Deserialize)]
pub struct Created {
    /// What else is known of it.
    #[serde(flatten)]
    pub info: Info,
    /// The secret. The cluster keeps only its hash: nobody is told again.
    pub token: Token,
}

/// What is known of a token; the secret is not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Info {
    /// 16 hexadecimal digits, which are a part of the token.
    pub id: String,
    /// Its name.
    pub name: String,
    /// What it is good for.
    #[serde(deserialize_with = "role")]
    pub role: Role,
    /// It reaches only keys that begin with one of these; none: every key.
    #[serde(default)]
    pub prefixes: Vec<String>,
    /// How long it is still good; `None`: until it is revoked.
    #[serde(rename = "expires_in_ms", default, with = "ms")]
    pub expires_in: Option<Duration>,
    /// Whether the token has expired.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// Where it is kept; `None` for one that was just made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
}

/// A node that does not know the role either says null.
fn role<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or(Role::Unknown))
}

/// Where a token is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// In the store: every node knows it.
    Cluster,
    /// In a file of the node that answered: only there it can be taken away.
    Configuration,
    /// A client certificate that the same file lists.
    Certificate,
    /// Somewhere that this client does not know.
    #[serde(other)]
    Unknown,
}

/// All tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    /// The store's revision.
    pub revision: u64,
    /// Each of them.
    pub items: Vec<Info>,
}

impl fmt::Display for Role {
    /// As it is written in files, certificates and requests.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Unknown => "unknown",
        })
    }
}

impl fmt::Display for Source {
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
    /// Makes a token. `name_taken` when there is one of this name.
    ///
    /// Sent once: when the answer is lost, so is the secret. After [`Error::OutcomeUnknown`] revoke it by its name.
    pub async fn create_token(&self, new: &NewToken) -> Result<Created, Error> {
        let NewToken { name, role, prefixes, ttl } = new;
        let body = Body { name, role: *role, prefixes, ttl: ttl.map(ms_text) };
        self.call(Call::write(Method::POST, TOKENS, None).json(&body)?).await?.json()
    }

    /// All tokens: those of the cluster, and those that the node which answers has from its configuration.
    pub async fn tokens(&self) -> Result<Tokens, Error> {
        self.call(Call::get(Kind::Read, TOKENS)).await?.json()
    }

    /// Takes a token away, by its name or id. `token_not_found` when there is none, `token_configured` when it is one of a
    /// node's configuration.
    pub async fn revoke_token(&self, token: &str) -> Result<(), Error> {
        self.call(Call::write(Method::DELETE, below(TOKENS, "token", token)?, None)).await?;
        Ok(())
    }
}
