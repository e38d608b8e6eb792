//! `hearth health`: is each endpoint ready.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use tokio::task::JoinSet;

use super::failure::Failure;
use super::output::{Colour, Format, Output};
use super::text::printable;
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::health;

/// Asks every endpoint at the same time, and fails if any is not ready or they belong to different clusters.
///
/// A line per endpoint, in the order given. An endpoint that does not answer fails the check `answer`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
With -o json: [{\"endpoint\",\"healthy\",\"cluster_id\",\"took_ms\",\"failing\":[{\"name\",\"reason\"}]}], without took_ms where \
no answer came.")]
pub struct Health {}

/// The check that an endpoint fails by its silence.
const ANSWER: &str = "answer";

/// What became of one endpoint.
#[derive(Serialize)]
struct Line {
    endpoint: String,
    healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    /// How long the answer took; absent without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    took_ms: Option<f64>,
    failing: Vec<Failing>,
}

#[derive(Serialize)]
struct Failing {
    name: String,
    reason: String,
}

impl Health {
    /// Asks and writes; [`Failure::Reported`] when any endpoint is not ready.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let lines = asked(client, Duration::MAX).await;
        if output.format == Format::Json {
            output.json(&lines)?;
        } else {
            for line in &lines {
                output.line(&line.text(output))?;
            }
        }
        check_one_cluster(&lines)?;
        if lines.iter().all(|line| line.healthy) { Ok(()) } else { Err(Failure::Reported) }
    }
}

/// Fails if the endpoints that respond within `timeout` belong to different clusters.
pub(super) async fn compare_clusters(client: &Client, timeout: Duration) -> Result<(), Failure> {
    if client.endpoints().count() == 1 {
        return Ok(());
    }
    check_one_cluster(&asked(client, timeout).await)
}

fn check_one_cluster(lines: &[Line]) -> Result<(), Failure> {
    let mut clusters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in lines {
        if let Some(id) = &line.cluster_id {
            clusters.entry(id).or_default().push(&line.endpoint);
        }
    }
    if clusters.len() <= 1 {
        return Ok(());
    }
    let clusters: Vec<String> =
        clusters.iter().map(|(id, endpoints)| format!("{} in {id}", endpoints.join(", "))).collect();
    Err(Failure::Failed(format!(
        "the endpoints belong to different clusters: {}. Stop the nodes of the wrong cluster, or correct the endpoints",
        clusters.join("; ")
    )))
}

/// Probes all endpoints, and returns the results that arrive within `timeout` in the endpoints' order.
async fn asked(client: &Client, timeout: Duration) -> Vec<Line> {
    let mut asking = JoinSet::new();
    for (index, endpoint) in client.endpoints().cloned().enumerate() {
        let client = client.clone();
        asking.spawn(async move {
            let answer = tokio::time::timeout(timeout, client.ready(&endpoint)).await.ok()?;
            Some((index, Line::new(&endpoint, answer)))
        });
    }
    let mut lines: Vec<_> = asking.join_all().await.into_iter().flatten().collect();
    lines.sort_by_key(|(index, _)| *index);
    lines.into_iter().map(|(_, line)| line).collect()
}

impl Line {
    fn new(endpoint: &Endpoint, answer: Result<health::Health, Error>) -> Self {
        let endpoint = endpoint.to_string();
        match answer {
            Ok(health) => Self {
                endpoint,
                healthy: health.healthy,
                cluster_id: health.cluster_id.clone(),
                took_ms: Some(health.took.as_secs_f64() * 1e3),
                failing: health
                    .failing()
                    .map(|(name, reason)| Failing { name: name.to_owned(), reason: reason.to_owned() })
                    .collect(),
            },
            Err(error) => {
                let (name, reason) = match error {
                    // The endpoint is named already.
                    Error::Unreachable { tried } => {
                        (ANSWER, tried.into_iter().map(|tried| tried.reason).collect::<Vec<_>>().join(", "))
                    }
                    other => ("ready", other.to_string()),
                };
                let failing = vec![Failing { name: name.to_owned(), reason }];
                Self { endpoint, healthy: false, cluster_id: None, took_ms: None, failing }
            }
        }
    }

    /// `127.0.0.1:8080 is healthy (2 ms)`, or `127.0.0.1:8080 does not answer: connection refused`
    fn text(&self, output: &Output<'_>) -> String {
        let endpoint = printable(&self.endpoint);
        let took = self.took_ms.map(|ms| format!(" ({:.0} ms)", ms.ceil())).unwrap_or_default();
        if self.healthy {
            return format!("{endpoint} is {}{took}", output.paint(Colour::Green, "healthy"));
        }
        if let [Failing { name, reason }] = &self.failing[..]
            && name == ANSWER
        {
            return format!(
                "{endpoint} {}: {}",
                output.paint(Colour::Red, "does not answer"),
                printable(reason)
            );
        }
        let failing = self.failing.iter().map(|check| format!("{}: {}", check.name, check.reason));
        let failing = failing.collect::<Vec<_>>().join("; ");
        format!("{endpoint} is {}: {}{took}", output.paint(Colour::Red, "unhealthy"), printable(&failing))
    }
}
