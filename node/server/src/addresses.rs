//! Parsers for names and addresses in the configuration, on the command line and in requests, and
//! the trusted origins, hosts and proxies.

use std::net::{IpAddr, Ipv6Addr};

use axum::http::uri::Authority;
use ipnet::IpNet;

/// Maximum length of an address. A host name has at most 255 bytes.
const ADDRESS_BYTES_MAX: usize = 255 + ":65535".len();

/// Trusted origins, hosts and proxies, from the `http.*` settings.
#[derive(Debug, Clone)]
pub struct TrustConfig {
    /// Origins allowed to make cross-origin requests.
    pub cors_origins: Vec<String>,
    /// Allowed host names that contain a dot.
    pub hosts: Vec<String>,
    /// If set, other host names are rejected on every listen address, not only on loopback.
    pub always_check_host: bool,
    /// Proxies trusted to report the client's address.
    pub proxies: Vec<IpNet>,
    /// Whether an anonymous client has the application's roles while the cluster has no credentials.
    pub has_open_roles: bool,
}

/// Returns the part of `client` that identifies it for a limit. An IPv6 host chooses the last 64 bits
/// itself (RFC 4291, section 2.5.1).
pub(crate) fn client_network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Validates a name: 1 to 64 letters, digits, dots, dashes or underscores, which is safe in lists,
/// labels and file names.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if (1..=64).contains(&text.len()) && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(format!("invalid name {text:?}: use 1 to 64 letters, digits, dots, dashes and underscores"))
}

/// Validates `host:port`, where the host is a name, an IPv4 address, or an IPv6 address in
/// brackets.
pub fn parse_address(text: &str) -> Result<String, String> {
    let invalid = || match text.contains("://") {
        true => format!("{text:?} is not HOST:PORT (omit the scheme of a URL)"),
        false => format!("{text:?} is not HOST:PORT (enclose an IPv6 address in brackets)"),
    };
    let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let is_host = !host.is_empty() && (!host.contains(':') || bracketed);
    // `u16::from_str` accepts a leading plus sign.
    let is_port = !port.starts_with('+') && port.parse::<u16>().is_ok();
    let is_one_word = text.len() <= ADDRESS_BYTES_MAX && !text.contains(char::is_whitespace);
    if is_host && is_port && is_one_word { Ok(text.to_owned()) } else { Err(invalid()) }
}

/// Validates an entry of `http.hosts`: `*`, or a host without a port.
///
/// # Errors
/// Returns a message that describes the expected format.
pub fn parse_host_name(text: &str) -> Result<String, String> {
    let is_name = |text: &str| {
        Authority::try_from(text)
            .is_ok_and(|authority| authority.host() == text && authority.port().is_none())
    };
    match text == "*" || is_name(text) {
        true => Ok(text.to_owned()),
        false => Err("must be * or a name like node.example, without a port".to_owned()),
    }
}

/// Parses a CIDR block such as `10.0.0.0/8`, or a single IP address.
///
/// # Errors
/// Returns a message that describes the expected format.
pub fn parse_network(text: &str) -> Result<IpNet, String> {
    let network = text.parse().ok().or_else(|| Some(IpNet::from(text.parse::<IpAddr>().ok()?)));
    network.ok_or_else(|| "must be an IP address or a CIDR block such as 10.0.0.0/8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_and_port() {
        let (longest, longer) = ("a".repeat(255) + ":65535", "a".repeat(256) + ":65535");
        for good in ["a:1", "10.0.0.1:65535", "[::1]:0", &longest] {
            assert_eq!(parse_address(good).unwrap(), good);
        }
        for bad in ["", "a", ":1", "a:", "a:+1", "a:65536", "a b:1", "::1:1", &longer] {
            assert!(parse_address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_host_names() {
        for good in ["*", "a.example", "10.0.0.1", "[::1]"] {
            assert_eq!(parse_host_name(good).unwrap(), good);
        }
        for bad in ["", "a.example:80", "http://a.example", "a b", "user@a"] {
            assert!(parse_host_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_networks() {
        assert!(
            parse_network("10.0.0.7").unwrap().contains(&"10.0.0.7".parse::<IpAddr>().unwrap())
        );
        for bad in ["", "10.0.0.0/33", "proxy.example", "10.0.0.1:80"] {
            assert!(parse_network(bad).is_err(), "{bad}");
        }
    }
}
