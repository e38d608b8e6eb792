//! Liveness and readiness probes: `/livez` and `/readyz`.

use std::time::{Duration, Instant};

use hearthdb_api::headers::HEARTH_CLUSTER_ID;

use crate::client::{Call, Client};
use crate::connection::HttpResponse;
use crate::endpoint::Endpoint;
use crate::error::{Error, Problem};
use crate::retry::RequestKind;

/// The result of a health probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// Whether the node responded with status 200.
    pub healthy: bool,
    /// The checks that the node reported. `history` may fail although the node is healthy.
    pub checks: Vec<Check>,
    /// The node's cluster ID, or `None` while the node is starting.
    pub cluster_id: Option<String>,
    /// Response time, including connection setup.
    pub latency: Duration,
}

/// One health check of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The name, such as `leader`.
    pub name: String,
    /// The reason the check fails, or `None` if it passes.
    pub failure: Option<String>,
}

impl Client {
    /// Probes whether the node at `endpoint` is ready for traffic. Returns [`Error::Unreachable`]
    /// if it does not respond.
    pub async fn check_readiness(&self, endpoint: &Endpoint) -> Result<Health, Error> {
        let started = Instant::now();
        let response =
            self.send_to(endpoint, &Call::get(RequestKind::Read, "/readyz?verbose")).await?;
        let latency = started.elapsed();
        let cluster_id = response
            .headers
            .get(HEARTH_CLUSTER_ID)
            .and_then(|id| id.to_str().ok())
            .map(str::to_owned);
        let checks = match response.status.as_u16() {
            200 => parse_checks(&response.body),
            503 => parse_not_ready_checks(&response),
            status => {
                return Err(match Problem::parse(status, &response.headers, &response.body) {
                    Some(problem) => Error::Api(Box::new(problem)),
                    None => response.protocol_error(format!("status {status}")),
                });
            }
        };
        // An etcd port also serves /readyz, but with etcd's checks.
        if checks.iter().any(|check| check.name == "serializable_read") {
            return Err(Error::Api(Box::new(response.etcd_port_problem())));
        }
        Ok(Health { healthy: response.status == 200, checks, cluster_id, latency })
    }
}

impl Health {
    /// Returns the name and reason of each failing check.
    pub fn failing_checks(&self) -> impl Iterator<Item = (&str, &str)> {
        self.checks
            .iter()
            .filter_map(|check| Some((check.name.as_str(), check.failure.as_deref()?)))
    }
}

/// Parses lines of the form `[+]name ok`, `[-]name failed: reason` and `[!]name failed: reason`, which
/// is a warning. Other lines are skipped.
fn parse_checks(body: &[u8]) -> Vec<Check> {
    let text = String::from_utf8_lossy(body);
    text.lines().filter_map(|line| parse_check(line.trim())).collect()
}

fn parse_check(line: &str) -> Option<Check> {
    if let Some(rest) = line.strip_prefix("[+]") {
        let name = rest.trim_suffix(" ok").trim().to_owned();
        return Some(Check { name, failure: None });
    }
    let rest = line.strip_prefix("[-]").or_else(|| line.strip_prefix("[!]"))?;
    let (name, reason) = rest.split_once(' ').unwrap_or((rest, "failed"));
    let reason = reason.trim_prefix("failed:").trim();
    Some(Check { name: name.trim_end_matches(':').to_owned(), failure: Some(reason.to_owned()) })
}

/// Parses the checks of a not-ready response. The result always contains at least one failing
/// check.
fn parse_not_ready_checks(response: &HttpResponse) -> Vec<Check> {
    let mut results = parse_checks(&response.body);
    if results.iter().all(|check| check.failure.is_none()) {
        let reason = match Problem::parse(503, &response.headers, &response.body) {
            Some(problem) if !problem.detail.is_empty() => problem.detail,
            Some(problem) => problem.title,
            None => "status 503".to_owned(),
        };
        results.push(Check { name: "ready".to_owned(), failure: Some(reason) });
    }
    results
}

#[cfg(test)]
mod tests {
    use super::{Check, parse_checks};

    #[test]
    fn parses_check_lines() {
        let body = "[+]storage ok\n\
            [-]leader failed: no leader for 1.2 s\n\
            [-]disk: full\n\
            [-]bare\n\
            not ready\n";
        let failed =
            |name: &str, reason: &str| Check { name: name.into(), failure: Some(reason.into()) };
        assert_eq!(
            parse_checks(body.as_bytes()),
            [
                Check { name: "storage".into(), failure: None },
                failed("leader", "no leader for 1.2 s"),
                failed("disk", "full"),
                failed("bare", "failed"),
            ]
        );
        assert_eq!(parse_checks(b"ok\n"), []);
    }
}
