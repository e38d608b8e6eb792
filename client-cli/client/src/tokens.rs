//! API tokens: `/v1/tokens`. Creating, listing and revoking tokens requires the role
//! [`Role::Admin`].

use std::time::Duration;

use hearthdb_api::tokens as api;
pub use hearthdb_api::tokens::{Role, TokenInfo, TokenList, TokenSource, redact};
use hyper::Method;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::options::Token;
use crate::path::resource_path;
use crate::wire::format_ms;

const TOKENS: &str = "/v1/tokens";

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

/// A newly created token, including its secret.
#[derive(Debug, Clone)]
pub struct CreatedToken {
    /// Token metadata.
    pub info: TokenInfo,
    /// The secret. The cluster stores only its hash, so it cannot be retrieved again.
    pub token: Token,
}

impl Client {
    /// Creates a token. Fails with `name_taken` if the name is already in use.
    ///
    /// The request is not retried, because the secret is lost along with the response. After
    /// [`Error::OutcomeUnknown`], revoke the token by name.
    pub async fn create_token(&self, params: &NewToken) -> Result<CreatedToken, Error> {
        let body = api::NewToken {
            name: params.name.clone(),
            role: params.role,
            prefixes: params.prefixes.clone(),
            ttl: params.ttl.map(format_ms),
        };
        let call = Call::write(Method::POST, TOKENS, None).json(&body)?;
        let api::CreatedToken { info, token } = self.call(call).await?.json()?;
        Ok(CreatedToken { info, token: Token::new(&token) })
    }

    /// Returns all tokens stored in the cluster, plus those configured on the responding node.
    pub async fn tokens(&self) -> Result<TokenList, Error> {
        self.read(TOKENS).await
    }

    /// Revokes a token by name or ID. Fails with `token_not_found` if it does not exist, or with
    /// `token_configured` if it is defined in a node's configuration.
    pub async fn revoke_token(&self, token: &str) -> Result<(), Error> {
        self.call(Call::write(Method::DELETE, resource_path(TOKENS, "token", token)?, None))
            .await?;
        Ok(())
    }
}
