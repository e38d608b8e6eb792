//! `hearth health`: checks whether each endpoint is ready.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hearth_client::client::{Call, Client};
use hearth_client::cluster::{ClusterStatus, Member, MemberState};
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::health;
use hearth_client::unstable::RequestKind;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, GREEN, Output, PLAIN, RED};
use crate::support::warning::Warning;

/// Probes all endpoints concurrently. Fails if any is not ready or if they belong to different
/// clusters.
///
/// Prints one line per endpoint, in the order given. An unreachable endpoint fails the check named
/// `reachable`, one whose history is damaged fails `history`, and one that lacks the etcd API of the
/// others fails `etcd_api`.
#[derive(Debug, clap::Args)]
#[command(after_help = "With the default endpoints, those without a node are left out, and the \
    members that the cluster reports as unhealthy are listed by name instead.\n\
    With the read role, further lines name the requests that failed in the last minute, nodes that \
    lack the cluster's local program, paused queues, queues whose due jobs have no worker, and \
    other members whose application is not ready. They do not change the exit code.\n\
    With -o json: \
    [{\"endpoint\",\"healthy\",\"cluster_id\",\"took_ms\",\"failing\":[{\"name\",\"reason\"}],\
    \"warnings\"}]. took_ms is omitted if there was no response, and warnings if there are none.")]
pub struct Health {
    /// Pass every node that is ready, even if its history is damaged. For supervisors
    #[arg(long)]
    ready: bool,
}

/// Name of the check that an unreachable endpoint fails.
const REACHABILITY_CHECK: &str = "reachable";
/// Name of the check that a node with a damaged history fails, although it is ready.
const HISTORY_CHECK: &str = "history";
/// How long to wait for the cluster status of an endpoint that is not ready.
const UNREADY_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The probe result for one endpoint.
#[derive(Serialize)]
struct EndpointHealth {
    endpoint: String,
    healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    /// Response time. Omitted if there was no response.
    #[serde(skip_serializing_if = "Option::is_none")]
    took_ms: Option<f64>,
    failing: Vec<FailedCheck>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<Warning>,
}

#[derive(Serialize)]
struct FailedCheck {
    name: String,
    reason: String,
}

impl Health {
    /// Probes the endpoints and prints the results. Returns [`Failure::Reported`] if any endpoint
    /// is not ready.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let is_guess = connection.has_default_endpoints()?;
        let client = &connection.client(output)?;
        let mut results = probe_all(client, Duration::MAX).await;
        // A supervisor asks one node often, usually without credentials, and reads no warning.
        if !self.ready || results.iter().filter(|it| it.healthy).count() > 1 {
            let statuses = fetch_statuses(client, &results).await;
            add_warnings(&statuses, &mut results);
            check_etcd_api(&statuses, &mut results);
        }
        if is_guess {
            replace_guesses(client, &mut results).await;
        }
        for result in &mut results {
            result.failing.retain(|check| !self.ready || check.name != HISTORY_CHECK);
            result.healthy = result.failing.is_empty();
        }
        if output.format == Format::Json {
            output.json(&results)?;
        } else {
            for line in &results {
                line.print(output)?;
            }
            // The endpoints of one cluster report the same.
            let mut printed = Vec::new();
            for warning in results.iter().flat_map(|line| &line.warnings) {
                if !printed.contains(&warning) {
                    warning.print(output)?;
                    printed.push(warning);
                }
            }
        }
        check_cluster_ids(&results)?;
        results.iter().all(|line| line.healthy).ok_or(Failure::Reported)
    }
}

/// Replaces the endpoints that did not respond with the unhealthy members. If no node lists the
/// members, as without the read role, any of those endpoints may be one, so they stay.
async fn replace_guesses(client: &Client, results: &mut Vec<EndpointHealth>) {
    let responder = client.endpoints().zip(&*results).find(|(_, it)| it.took_ms.is_some());
    let Some((endpoint, _)) = responder else { return };
    let response = client.send_to(endpoint, &Call::get(RequestKind::Read, "/v1/cluster")).await;
    let Ok(cluster) = response.and_then(|it| it.json::<ClusterStatus>()) else { return };
    results.retain(|it| it.took_ms.is_some());
    for member in cluster.members.into_iter().filter(|member| !member.awaited) {
        let is_probed = results.iter().any(|it| Some(&it.endpoint) == member.http.as_ref());
        let (name, reason) = match &member.error {
            Some(error) => (REACHABILITY_CHECK, unreachable_cause(&member, error)),
            None if is_probed => continue,
            None if member.disk_low => ("disk", "free space is below storage.disk_free_min"),
            None if member.state == MemberState::Quarantined => ("state", "it is quarantined"),
            None if member.damaged_history_revision.is_some() => {
                (HISTORY_CHECK, "it is damaged. See `hearth status`")
            }
            None => continue,
        };
        let reason = reason.to_owned();
        results.push(EndpointHealth::failed(member.name, name, reason));
    }
}

/// Returns the cluster status of each endpoint. Unlike the probe, this needs the read role, so it is
/// `None` for an endpoint that does not tell.
async fn fetch_statuses(client: &Client, results: &[EndpointHealth]) -> Vec<Option<ClusterStatus>> {
    let call = &Call::get(RequestKind::Read, "/v1/cluster");
    let statuses = client.endpoints().zip(results).map(async |(endpoint, result)| {
        let timeout = match result {
            EndpointHealth { healthy: true, .. } => Duration::MAX,
            EndpointHealth { cluster_id: Some(_), .. } => UNREADY_STATUS_TIMEOUT,
            // The request would wait for the store to open.
            EndpointHealth { .. } => return None,
        };
        let response = tokio::time::timeout(timeout, client.send_to(endpoint, call)).await.ok()?;
        response.ok()?.json::<ClusterStatus>().ok()
    });
    join_all(statuses).await
}

/// Adds the warnings about queues and requests, and about the members that have no failed probe of their own.
fn add_warnings(statuses: &[Option<ClusterStatus>], results: &mut [EndpointHealth]) {
    let failed = statuses.iter().zip(&*results).filter(|(_, result)| !result.healthy);
    let failed = Vec::from_iter(failed.filter_map(|(status, _)| Some(&status.as_ref()?.node)));
    // The counts differ between two responses, so the one that covers most nodes is taken for all.
    let current = statuses.iter().flatten().filter(|it| it.removed.is_none());
    let of_service =
        current.max_by_key(|it| it.services().count()).map_or_default(Warning::of_service);
    for (result, status) in results.iter_mut().zip(statuses) {
        // A removed node's information is stale.
        let Some(cluster) = status.as_ref().filter(|it| it.removed.is_none()) else { continue };
        let others = cluster.members.iter().filter(|member| !failed.contains(&&member.name));
        result.warnings.extend(others.filter_map(Warning::of_member));
        result.warnings.extend(Warning::of_queues(cluster));
        result.warnings.extend(of_service.iter().cloned());
    }
}

/// Marks the ready endpoints that lack the etcd API, if any other serves it.
fn check_etcd_api(statuses: &[Option<ClusterStatus>], results: &mut [EndpointHealth]) {
    let serves = statuses.iter().zip(&*results).map(|(status, result)| {
        status.as_ref().filter(|_| result.healthy).map(|status| status.etcd_url.is_some())
    });
    let serves = Vec::from_iter(serves);
    for (result, own) in results.iter_mut().zip(&serves) {
        if *own == Some(false) && serves.contains(&Some(true)) {
            let reason = "other members serve the etcd API. Set etcd.listen on this one".to_owned();
            result.failing.push(FailedCheck { name: "etcd_api".to_owned(), reason });
            result.healthy = false;
        }
    }
}

/// Fails if the endpoints that respond within `timeout` belong to different clusters.
pub(super) async fn ensure_same_cluster(client: &Client, timeout: Duration) -> Result<(), Failure> {
    if client.endpoints().count() == 1 {
        return Ok(());
    }
    check_cluster_ids(&probe_all(client, timeout).await)
}

fn check_cluster_ids(results: &[EndpointHealth]) -> Result<(), Failure> {
    let mut clusters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in results {
        if let Some(id) = &line.cluster_id {
            clusters.entry(id).or_default().push(&line.endpoint);
        }
    }
    if clusters.len() <= 1 {
        return Ok(());
    }
    let clusters: Vec<String> = clusters
        .iter()
        .map(|(id, endpoints)| format!("{} in {id}", endpoints.join(", ")))
        .collect();
    Err(Failure::Failed(format!(
        "the endpoints belong to different clusters: {}. Stop the nodes of the wrong cluster, or \
         correct the endpoints",
        clusters.join("; ")
    )))
}

/// Probes all endpoints, and returns the results that arrive within `timeout` in the endpoints'
/// order.
async fn probe_all(client: &Client, timeout: Duration) -> Vec<EndpointHealth> {
    let mut probes = JoinSet::new();
    for (index, endpoint) in client.endpoints().cloned().enumerate() {
        let client = client.clone();
        probes.spawn(async move {
            let result =
                tokio::time::timeout(timeout, client.check_readiness(&endpoint)).await.ok()?;
            Some((index, EndpointHealth::new(&endpoint, result)))
        });
    }
    let mut results: Vec<_> = probes.join_all().await.into_iter().flatten().collect();
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, line)| line).collect()
}

impl EndpointHealth {
    fn new(endpoint: &Endpoint, result: Result<health::Health, Error>) -> Self {
        let endpoint = endpoint.to_string();
        match result {
            Ok(health) => Self {
                endpoint,
                healthy: health.healthy,
                cluster_id: health.cluster_id.clone(),
                took_ms: Some(health.latency.as_secs_f64() * 1e3),
                failing: health
                    .failing_checks()
                    .map(|(name, reason)| FailedCheck {
                        name: name.to_owned(),
                        reason: reason.to_owned(),
                    })
                    .collect(),
                warnings: Vec::new(),
            },
            Err(error) => {
                let (name, reason) = match error {
                    // The output already names the endpoint.
                    Error::Unreachable { tried } => (
                        REACHABILITY_CHECK,
                        tried.into_iter().map(|tried| tried.reason).collect::<Vec<_>>().join(", "),
                    ),
                    other => ("ready", other.to_string()),
                };
                Self::failed(endpoint, name, reason)
            }
        }
    }

    /// Returns the result for an endpoint without a response, which fails only `check`.
    fn failed(endpoint: String, check: &str, reason: String) -> Self {
        Self {
            endpoint,
            healthy: false,
            cluster_id: None,
            took_ms: None,
            failing: vec![FailedCheck { name: check.to_owned(), reason }],
            warnings: Vec::new(),
        }
    }

    /// Prints a line such as `127.0.0.1:8080 is healthy (2 ms)` or
    /// `127.0.0.1:8080 is unreachable: connection refused`.
    fn print(&self, output: &mut Output<'_>) -> Result<(), Failure> {
        let latency = self.took_ms.map_or_default(|ms| format!(" ({:.0} ms)", ms.ceil()));
        let (style, state, detail) = match &self.failing[..] {
            _ if self.healthy => (GREEN, "healthy", latency),
            [FailedCheck { name, reason }] if name == REACHABILITY_CHECK => {
                (RED, "unreachable", format!(": {reason}"))
            }
            failing => {
                let checks =
                    failing.iter().map(|check| format!("{}: {}", check.name, check.reason));
                (RED, "unhealthy", format!(": {}{latency}", Vec::from_iter(checks).join("; ")))
            }
        };
        let subject = format!("{} is ", self.endpoint);
        output.styled_line(&[(PLAIN, &subject), (style, state), (PLAIN, &detail)])
    }
}

/// Shortens a server error such as `not sent: 127.0.0.1:7083: Connection refused (os error 111)` to
/// `Connection refused`.
pub(super) fn unreachable_cause<'a>(member: &Member, error: &'a str) -> &'a str {
    let cause = error.trim_start_matches("not sent: ");
    let cause = cause.split_once(&format!("{}: ", member.peer)).map_or(cause, |(_, rest)| rest);
    cause.split(" (os error ").next().unwrap_or(cause)
}
