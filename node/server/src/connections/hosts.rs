//! Host header validation and cross-site request forgery (CSRF) protection.
//!
//! A browser lets any page send requests to any reachable address, including loopback. It hides the
//! response from the page, but by then a write has already taken effect. There are two defences:
//!
//! - A mutating request is rejected if the browser reports it as cross-site (through
//!   `Sec-Fetch-Site` or, in older browsers, an `Origin` that differs from `Host`), unless
//!   `http.cors_origins` lists the origin. Non-browser clients send neither header.
//! - An attacker can point a page's host name at 127.0.0.1 (DNS rebinding), so that the browser
//!   treats the node as same-origin. A node that listens on loopback therefore accepts only host
//!   names that an attacker cannot own: IP addresses, names without a dot, names under `localhost`,
//!   its advertised names, and `http.hosts`. If `http.hosts` is set, the check applies on any
//!   listen address, because a node in a container cannot tell that its port is published on
//!   loopback.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::{HeaderMap, HeaderName, header};

use crate::request::problem::{Code, Problem};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Host names that a node accepts.
#[derive(Debug)]
pub(super) enum AllowedHosts {
    /// Any name. The node is reachable from other machines, under names that it does not know.
    Any,
    /// Names that are safe from DNS rebinding, plus these names, which contain a dot and belong to
    /// the node.
    Listed(Vec<String>),
}

impl AllowedHosts {
    /// Creates the allowlist from host names without ports. `None` or a `*` entry allows any name.
    pub(super) fn new(names: Option<Vec<String>>) -> Self {
        match names {
            Some(names) if !names.iter().any(|host| host == "*") => Self::Listed(names),
            _ => Self::Any,
        }
    }

    /// Rejects a request if `host`, which may include a port, could be a name that someone else
    /// controls.
    ///
    /// # Errors
    /// Returns a 421 problem that names the host and the setting.
    pub(super) fn check(&self, host: &str) -> Result<(), Problem> {
        let Self::Listed(allowed) = self else {
            return Ok(());
        };
        let name = strip_port(host);
        let is_match = |allowed: &String| {
            strip_trailing_dot(allowed).eq_ignore_ascii_case(strip_trailing_dot(name))
        };
        if is_rebinding_safe(strip_trailing_dot(name)) || allowed.iter().any(is_match) {
            return Ok(());
        }
        let detail = format!(
            "Host: {name} is not a known name of this node. Add it to http.hosts to allow it"
        );
        Err(Problem::new(Code::UnknownHost, detail))
    }
}

/// Rejects a mutating request that a cross-site page sent. `host` is the requested host.
///
/// # Errors
/// Returns a 403 problem that names the header and the setting.
pub(super) fn check_origin(
    headers: &HeaderMap,
    host: &str,
    cors_origins: &[String],
) -> Result<(), Problem> {
    let origin = headers.get(header::ORIGIN);
    let is_same_origin = match (headers.get(SEC_FETCH_SITE), origin) {
        (None, None) => return Ok(()),
        // `none` means that the user entered the URL.
        (Some(site), _) => site == "same-origin" || site == "none",
        (None, Some(origin)) => {
            let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
            origin.is_some_and(|(_, site)| site.eq_ignore_ascii_case(host))
        }
    };
    let is_listed = |origin| cors_origins.iter().any(|it| it == "*" || it == origin);
    if is_same_origin || origin.is_some_and(is_listed) {
        return Ok(());
    }
    let detail = match origin {
        Some(origin) => {
            format!(
                "Origin: {} is not allowed to write to this node. Add it to http.cors_origins to \
                 allow it",
                origin.to_str().ok().filter(|it| !it.contains('@')).unwrap_or("(invalid)")
            )
        }
        None => "Sec-Fetch-Site: cross-site requests are not allowed for this operation".to_owned(),
    };
    Err(Problem::new(Code::ForeignOrigin, detail))
}

/// Returns whether public DNS is unable to resolve `name` to an attacker's server.
fn is_rebinding_safe(name: &str) -> bool {
    let in_brackets = name.strip_circumfix('[', ']');
    !name.contains('.')
        || name.parse::<Ipv4Addr>().is_ok()
        || in_brackets.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
        || name.to_ascii_lowercase().ends_with(".localhost")
}

/// Strips the trailing dot: `node.example.` and `node.example` are the same name.
fn strip_trailing_dot(name: &str) -> &str {
    name.trim_suffix('.')
}

/// Strips the port, if any, leaving `name`, `1.2.3.4` or `[::1]`.
fn strip_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn rejects_foreign_host_names_on_loopback() {
        let hosts =
            AllowedHosts::new(Some(["node.example", "other.example."].map(str::to_owned).to_vec()));
        for known in [
            "",
            "127.0.0.1:8080",
            "10.0.0.7",
            "[::1]:80",
            "[::1]",
            "[::ffff:127.0.0.1]:8080",
            "localhost",
            "LOCALHOST:1",
            "localhost.",
            "a.localhost:80",
            "127.0.0.1.",
            "n1",
            "Node.Example:8080",
            "node.example.:8080",
            "other.example",
        ] {
            hosts.check(known).unwrap_or_else(|problem| panic!("{known}: {problem:?}"));
        }
        for unknown in [
            "evil.example",
            "127.0.0.1.evil.example:80",
            "node.example.evil:1",
            "node.example..",
            "[evil.example]",
            "a.xlocalhost",
        ] {
            let problem = hosts.check(unknown).err().map(|problem| problem.code());
            assert_eq!(problem, Some(Code::UnknownHost), "{unknown}");
        }
        for any in [AllowedHosts::new(None), AllowedHosts::new(Some(vec!["*".to_owned()]))] {
            any.check("evil.example").unwrap();
        }
    }

    #[test]
    fn allows_writes_only_from_same_or_listed_origins() {
        let allows = |headers: &HeaderMap, listed: &str| {
            check_origin(headers, "127.0.0.1:8080", &[listed.to_owned()]).is_ok()
        };
        let cases = [
            (None, None, true),
            (None, Some("http://127.0.0.1:8080"), true),
            (None, Some("http://127.0.0.1:3000"), false),
            (None, Some("https://evil.example"), false),
            (None, Some("null"), false),
            (None, Some("http://app.example"), false),
            (None, Some("https://app.example:8443"), false),
            (None, Some("https://app.example.evil"), false),
            (None, Some("https://app.example"), true),
            (Some("none"), None, true),
            (Some("same-origin"), Some("https://behind.example"), true),
            (Some("same-site"), Some("http://127.0.0.1:3000"), false),
            (Some("cross-site"), None, false),
            (Some("cross-site"), Some("https://app.example"), true),
        ];
        for (site, origin, is_allowed) in cases {
            let mut headers = HeaderMap::new();
            site.map(|site| headers.insert(SEC_FETCH_SITE, HeaderValue::from_static(site)));
            origin.map(|origin| headers.insert(header::ORIGIN, HeaderValue::from_static(origin)));
            assert_eq!(allows(&headers, "https://app.example"), is_allowed, "{headers:?}");
            assert_eq!(allows(&headers, "*"), is_allowed || origin.is_some());
        }
    }
}
