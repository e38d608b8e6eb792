//! The HTTP address of a node.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Maximum length of a label in a DNS name.
const LABEL_BYTES_MAX: usize = 63;

/// The HTTP address of one node: a host name or IP address, a port, and whether to use TLS.
///
/// Parsed from `host:port`, `http://host:port` or `https://host:port`, with IPv6 addresses in
/// brackets. Displayed as `host:port` or `https://host:port`, and serialized with the scheme that it
/// was given. Host names are resolved on every connect, so a node can change its IP address.
///
/// Without a scheme, a client uses TLS if [`Options::tls`](crate::options::Options::tls) names a
/// file. Otherwise it uses plaintext, and sends a token or a password only to loopback.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Endpoint {
    /// `None` if the address has none.
    pub(crate) scheme: Option<Scheme>,
    host: String,
    port: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scheme {
    Http,
    Https,
}

/// `http://host:port` equals `host:port`, because both lead to the same listener.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Self) -> bool {
        (self.is_tls(), &self.host, self.port) == (other.is_tls(), &other.host, other.port)
    }
}

impl Eq for Endpoint {}

impl Hash for Endpoint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.is_tls(), &self.host, self.port).hash(state);
    }
}

/// An error from parsing an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// The input is empty or has nothing before the port.
    #[error("the host is missing: expected host:port")]
    HostMissing,
    /// The input does not end with `:port`.
    #[error("the port is missing: expected host:port")]
    PortMissing,
    /// The port is not a number from 1 to 65535.
    #[error("the port must be a number from 1 to 65535")]
    PortInvalid,
    /// The input contains whitespace.
    #[error("an endpoint must not contain whitespace; separate multiple endpoints with commas")]
    Whitespace,
    /// An IPv6 address is not enclosed in brackets.
    #[error("an IPv6 address must be enclosed in brackets: [::1]:8080")]
    BracketsMissing,
    /// The host contains an invalid character, such as a slash.
    #[error("the host contains an invalid character: expected host:port without a path")]
    HostInvalid,
    /// The input has the form `user:password@host`, or contains a token.
    #[error("an endpoint must not contain credentials: pass the user or the token separately")]
    Credentials,
    /// The scheme is neither `http` nor `https`.
    #[error("only http:// and https:// are supported")]
    SchemeUnsupported,
}

/// Returns whether `host` is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

impl Endpoint {
    /// Returns the host name or IP address, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the TCP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns whether the endpoint uses TLS (`https://`).
    pub fn is_tls(&self) -> bool {
        self.scheme == Some(Scheme::Https)
    }

    /// Returns `host:port` without a scheme, with brackets around an IPv6 address.
    pub fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

/// Creates an endpoint without a scheme.
impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self { scheme: None, host: address.ip().to_string(), port: address.port() }
    }
}

impl TryFrom<String> for Endpoint {
    type Error = EndpointError;

    fn try_from(text: String) -> Result<Self, EndpointError> {
        text.parse()
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        match endpoint.scheme {
            Some(Scheme::Http) => format!("http://{endpoint}"),
            Some(Scheme::Https) | None => endpoint.to_string(),
        }
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let text = text.trim();
        // Only a token, which must not reach a DNS server, has such a long label.
        if text.contains('@') || text.split(['.', ':', '/']).any(|it| it.len() > LABEL_BYTES_MAX) {
            return Err(EndpointError::Credentials);
        }
        if text.contains(char::is_whitespace) {
            return Err(EndpointError::Whitespace);
        }
        let (scheme, address) = match text.split_once("://") {
            None => (None, text),
            Some((scheme, rest)) => {
                let scheme = match scheme.to_ascii_lowercase().as_str() {
                    "http" => Scheme::Http,
                    "https" => Scheme::Https,
                    _ => return Err(EndpointError::SchemeUnsupported),
                };
                (Some(scheme), rest.trim_suffix('/'))
            }
        };
        let (host, port) = match address.strip_prefix('[') {
            Some(rest) => {
                let (host, after) = rest.split_once(']').ok_or(EndpointError::BracketsMissing)?;
                (host, after.strip_prefix(':').ok_or(EndpointError::PortMissing)?)
            }
            None if address.is_empty() => return Err(EndpointError::HostMissing),
            None => {
                let (host, port) = address.rsplit_once(':').ok_or(EndpointError::PortMissing)?;
                if host.contains(':') {
                    return Err(EndpointError::BracketsMissing);
                }
                (host, port)
            }
        };
        if host.is_empty() {
            return Err(EndpointError::HostMissing);
        }
        if !host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:%".contains(&byte)) {
            return Err(EndpointError::HostInvalid);
        }
        match port.parse::<u16>() {
            Ok(port) if port > 0 => Ok(Self { scheme, host: host.to_owned(), port }),
            _ => Err(EndpointError::PortInvalid),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_tls() { "https://" } else { "" }, self.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::{Endpoint, EndpointError};

    #[test]
    fn parses_valid_endpoints() {
        for (text, host, port, displayed) in [
            ("127.0.0.1:8080", "127.0.0.1", 8080, "127.0.0.1:8080"),
            ("http://127.0.0.1:8080", "127.0.0.1", 8080, "127.0.0.1:8080"),
            ("HTTP://node-1.example:80/", "node-1.example", 80, "node-1.example:80"),
            (" localhost:1 ", "localhost", 1, "localhost:1"),
            ("[::1]:8080", "::1", 8080, "[::1]:8080"),
            ("http://[fe80::1%eth0]:65535", "fe80::1%eth0", 65535, "[fe80::1%eth0]:65535"),
            ("https://localhost:8443", "localhost", 8443, "https://localhost:8443"),
            ("HTTPS://[::1]:8443/", "::1", 8443, "https://[::1]:8443"),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!((endpoint.host(), endpoint.port()), (host, port), "{text}");
            assert_eq!(endpoint.to_string(), displayed, "{text}");
            assert_eq!(endpoint.is_tls(), displayed.starts_with("https"), "{text}");
            assert_eq!(displayed.parse::<Endpoint>().unwrap(), endpoint, "{text}");
        }
    }

    #[test]
    fn serialization_keeps_the_scheme() {
        for text in ["a:1", "http://a:1", "https://a:1"] {
            assert_eq!(String::from(text.parse::<Endpoint>().unwrap()), text);
        }
    }

    #[test]
    fn rejects_invalid_endpoints() {
        for (text, expected) in [
            ("", EndpointError::HostMissing),
            (":8080", EndpointError::HostMissing),
            ("[]:8080", EndpointError::HostMissing),
            ("localhost", EndpointError::PortMissing),
            ("[::1]", EndpointError::PortMissing),
            ("[::1:8080", EndpointError::BracketsMissing),
            ("::1:8080", EndpointError::BracketsMissing),
            ("localhost:", EndpointError::PortInvalid),
            ("localhost:0", EndpointError::PortInvalid),
            ("localhost:65536", EndpointError::PortInvalid),
            ("localhost:80/path", EndpointError::PortInvalid),
            ("user@host:80", EndpointError::Credentials),
            ("ho st:80", EndpointError::Whitespace),
            ("a:80 b:80", EndpointError::Whitespace),
            ("host/path:80", EndpointError::HostInvalid),
            ("ftp://localhost:21", EndpointError::SchemeUnsupported),
            ("https://localhost", EndpointError::PortMissing),
        ] {
            assert_eq!(text.parse::<Endpoint>(), Err(expected), "{text:?}");
        }
    }
}
