//! The tracing configuration.

use http::Uri;
use http::uri::Scheme;

/// The default port and path for OTLP over HTTP:
/// <https://opentelemetry.io/docs/specs/otlp/#otlphttp-request>.
const DEFAULT_PORT: u16 = 4318;
const DEFAULT_PATH: &str = "/v1/traces";

/// The tracing configuration.
#[derive(Debug, Clone)]
pub struct TraceOptions {
    /// The collector's URL, as returned by [`parse_collector_url`].
    pub endpoint: String,
    /// Percentage of requests to sample, among those that carry no sampling decision.
    pub sample_percent: f64,
    /// The name of this node.
    pub node: String,
    /// The version of the binary.
    pub version: &'static str,
}

/// Parses `http://HOST[:DEFAULT_PORT][/DEFAULT_PATH]` into a complete collector URL, using the
/// default port and path if omitted.
///
/// # Errors
/// Returns a short description of the problem.
pub fn parse_collector_url(text: &str) -> Result<String, String> {
    let uri: Uri = text
        .parse()
        .map_err(|error| format!("{error}. Use a URL such as http://127.0.0.1:{DEFAULT_PORT}"))?;
    if uri.scheme() != Some(&Scheme::HTTP) {
        return Err(
            "must begin with http://. For TLS, run a local collector that forwards the spans"
                .to_owned(),
        );
    }
    let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'));
    let host = authority.map(|authority| authority.host()).filter(|host| !host.is_empty());
    let Some(host) = host else {
        return Err("must have a host and must not include user information".to_owned());
    };
    let path = if uri.path() == "/" { DEFAULT_PATH } else { uri.path() };
    Ok(format!("http://{host}:{}{path}", uri.port_u16().unwrap_or(DEFAULT_PORT)))
}
