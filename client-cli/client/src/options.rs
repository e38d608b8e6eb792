//! Client timeouts, limits and credentials.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::header::HeaderValue;
use serde::Deserialize;

use crate::endpoint::{Endpoint, Scheme, is_loopback};
use crate::error::Error;
use crate::tls::Tls;

/// Timeouts, limits and credentials of a [`Client`](crate::client::Client).
#[derive(Debug, Clone)]
pub struct Options {
    /// Timeout for name resolution and connecting, per endpoint. Defaults to 1 s.
    pub connect_timeout: Duration,
    /// Total timeout for a call, across all endpoints and attempts. Defaults to 10 s.
    pub request_timeout: Duration,
    /// Maximum time to keep retrying while every endpoint is unreachable or rejects the request
    /// without a `Retry-After` header. Capped by the request timeout. Defaults to 0, which tries
    /// each endpoint once.
    pub unreachable_timeout: Duration,
    /// Interval at which the client reads the membership in the background, to use the members
    /// besides its configured endpoints. Defaults to 5 s. Set it to `None` if all requests must go
    /// through the configured endpoints, such as a load balancer.
    ///
    /// Discovery starts at most 2 s after the first response, and ends when the last clone of the
    /// client is dropped. A discovered member is used only if it is reachable and reports the same
    /// cluster ID, and only until a configured endpoint is ready again. It is reached over TLS if
    /// any configured endpoint is. A token or password does not leave this host unencrypted unless
    /// a configured endpoint on another host has the scheme `http://`.
    ///
    /// Once the client has read the membership and has several endpoints, configured endpoints must
    /// report the same cluster ID too. A new ID, as after a restore, is adopted at the first
    /// refresh in which no known member reports the old one.
    pub discovery_interval: Option<Duration>,
    /// Bearer token sent with every request. Defaults to none.
    pub token: Option<Token>,
    /// User and password sent with every request, instead of a token. Defaults to none.
    pub user: Option<User>,
    /// Trace context sent in the `traceparent` header of every request (see
    /// <https://www.w3.org/TR/trace-context/>). Defaults to none.
    pub traceparent: Option<HeaderValue>,
    /// Trusted CAs and client certificate. With either, an endpoint without a scheme uses TLS.
    /// Defaults to the system CAs and no client certificate.
    pub tls: Tls,
    /// Maximum number of idle connections kept open per endpoint. Defaults to 64.
    pub idle_connections_max: usize,
    /// Maximum size of a response body, in bytes. Defaults to 64 MiB.
    pub response_bytes_max: usize,
}

impl Options {
    /// Returns whether requests carry a token or a password.
    pub fn has_secret(&self) -> bool {
        self.token.is_some() || self.user.is_some()
    }

    /// Returns `endpoint` as a client with these options reaches it.
    ///
    /// Returns [`Error::Usage`] if the token or the password would leave this host unencrypted,
    /// although the endpoint does not say `http://`.
    #[doc(hidden)]
    pub fn secure(&self, mut endpoint: Endpoint) -> Result<Endpoint, Error> {
        if self.tls != Tls::default() {
            endpoint.scheme.get_or_insert(Scheme::Https);
        }
        if endpoint.scheme.is_none() && self.has_secret() && !is_loopback(endpoint.host()) {
            let kind = if self.user.is_some() { "password" } else { "token" };
            return Err(Error::Usage(format!(
                "the {kind} would be sent to {endpoint} unencrypted: use https://{endpoint}, or \
                 http://{endpoint} if the cluster has no TLS"
            )));
        }
        Ok(endpoint)
    }

    /// Returns the `Authorization` header value, marked as sensitive. Errors never quote a secret.
    pub(crate) fn authorization(&self) -> Result<Option<HeaderValue>, Error> {
        let invalid = |reason: &str| Error::Usage(reason.to_owned());
        let text = match (&self.token, &self.user) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => return Err(invalid("set either a token or a user, not both")),
            (Some(token), None) => format!("Bearer {}", token.0),
            (None, Some(user)) if user.name.contains(':') => {
                return Err(invalid("the user name must not contain a colon"));
            }
            (None, Some(User { name, password })) => {
                format!("Basic {}", BASE64.encode(format!("{name}:{password}")))
            }
        };
        let mut value = HeaderValue::from_str(&text)
            .map_err(|_| invalid("the token contains an invalid character"))?;
        value.set_sensitive(true);
        Ok(Some(value))
    }
}

/// A user, as created by `etcdctl user add`, and its password. `Debug` shows neither.
#[derive(Clone)]
pub struct User {
    /// The name. HTTP Basic authentication does not allow a colon in it.
    pub name: String,
    /// The password. Whitespace is significant.
    pub password: String,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("User(…)")
    }
}

/// A secret bearer token. `Debug` redacts it, and `Display` is not implemented.
#[derive(Clone, Deserialize)]
#[serde(transparent)]
pub struct Token(String);

impl Token {
    /// Creates a token from any text, trimming surrounding whitespace.
    /// [`Client::new`](crate::client::Client::new) rejects a token that is not a valid header
    /// value.
    pub fn new(text: &str) -> Self {
        Self(text.trim().to_owned())
    }

    /// Returns the secret text so that it can be stored. Never include it in errors or logs.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Returns whether the token is empty, which means that no token is set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for Token {
    type Err = !;

    /// Equivalent to [`Token::new`]. Never fails, because an argument parser would print the secret
    /// in its error message.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self::new(text))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            request_timeout: Duration::from_secs(10),
            unreachable_timeout: Duration::ZERO,
            discovery_interval: Some(Duration::from_secs(5)),
            token: None,
            user: None,
            traceparent: None,
            tls: Tls::default(),
            idle_connections_max: 64,
            response_bytes_max: 64 << 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_leaves_the_host_unencrypted_only_if_the_endpoint_says_so() {
        let none = Options::default();
        let token = Options { token: Some(Token::new("t")), ..Options::default() };
        let user = User { name: "u".to_owned(), password: "p".to_owned() };
        let password = Options { user: Some(user), ..Options::default() };
        let ca = Options { tls: Tls { ca: Some("ca".into()), identity: None }, ..token.clone() };
        for (options, given, expected) in [
            (&none, "a:1", Some("a:1")),
            (&token, "a:1", None),
            (&password, "a:1", None),
            (&token, "localhost.example:1", None),
            (&token, "http://a:1", Some("http://a:1")),
            (&token, "https://a:1", Some("https://a:1")),
            (&token, "localhost:1", Some("localhost:1")),
            (&password, "[::1]:1", Some("[::1]:1")),
            (&ca, "a:1", Some("https://a:1")),
            (&ca, "127.0.0.1:1", Some("https://127.0.0.1:1")),
            (&ca, "http://a:1", Some("http://a:1")),
        ] {
            let secured = options.secure(given.parse().unwrap()).ok().map(String::from);
            assert_eq!(secured.as_deref(), expected, "{given} with {options:?}");
        }
    }
}
