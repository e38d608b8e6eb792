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
    complete_url(text, DEFAULT_PORT, DEFAULT_PATH)
}

/// Like [`parse_collector_url`], but with the defaults of any URL, as the `OTEL_*` variables have:
/// <https://opentelemetry.io/docs/specs/otel/protocol/exporter/#endpoint-urls-for-otlphttp>.
///
/// # Errors
/// Returns a short description of the problem.
pub fn parse_exact_collector_url(text: &str) -> Result<String, String> {
    complete_url(text, 80, "/")
}

fn complete_url(text: &str, default_port: u16, default_path: &str) -> Result<String, String> {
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
    let Some(authority) = authority.filter(|authority| !authority.host().is_empty()) else {
        return Err("must have a host and must not include user information".to_owned());
    };
    let host = authority.host();
    // `Uri` takes an invalid port for none.
    let port = match authority.as_str().trim_prefix(host).trim_prefix(':') {
        "" => default_port,
        port => port.parse().map_err(|_| format!("has the port {port}; the maximum is 65535"))?,
    };
    let path = if uri.path() == "/" { default_path } else { uri.path() };
    let query = uri.query().map_or_default(|query| format!("?{query}"));
    Ok(format!("http://{host}:{port}{path}{query}"))
}
