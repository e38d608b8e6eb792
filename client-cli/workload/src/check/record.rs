//! Runs clients and watch streams concurrently and records the history that the checkers verify.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::PutOptions;
use tokio::time::{sleep, timeout};

use super::historical_reads::{self, HistoricalRead};
use super::lists::{self, Lists};
use super::streams::{WatchStream, describe_difference};
use super::{Change, Key, Operation, Violation, check_history, clients};

/// Time to wait for the last keys to expire. Exceeds the longest TTL plus any delay by the leader.
const EXPIRY_WAIT: Duration = Duration::from_secs(5);
/// Maximum time to wait for the last changes to arrive.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Error reason for a stream that cannot be resumed because its next events have been compacted.
pub const HISTORY_LOST: &str = "no node has the history needed to resume it";

/// The history recorded while clients ran against a cluster.
pub struct History {
    /// All client operations.
    pub operations: Vec<Operation>,
    /// The changes reported by each stream. Contains at least one stream.
    pub streams: Vec<(Endpoint, Vec<Change>)>,
    /// The final age lists, keyed by node name.
    pub lists: BTreeMap<String, Lists>,
    /// Names of the members that did not return their final age lists.
    pub missing_members: Vec<String>,
    /// The results of reads at past revisions, or the reason why one of these reads failed.
    pub historical_reads: Result<Vec<HistoricalRead>, String>,
}

impl History {
    /// Runs the clients described by `options`, with one watch stream per endpoint.
    /// `concurrent_task` runs alongside them and must leave the cluster available. All times,
    /// including the clients' run duration, are measured from `started`. `completed` counts the
    /// clients' operations.
    ///
    /// # Errors
    /// Fails if a stream cannot be opened or resumed, or if the cluster is unavailable at the end.
    pub async fn record<T>(
        client: &Client,
        endpoints: &[Endpoint],
        options: &clients::Options,
        started: Instant,
        completed: Arc<AtomicU32>,
        concurrent_task: impl Future<Output = T>,
    ) -> Result<(Self, T), Error> {
        let node_clients = client_per_endpoint(client, endpoints)?;
        let mut streams = Vec::new();
        for client in &node_clients {
            let stream = WatchStream::open(client, &options.prefix, started).await?;
            streams.push((stream.endpoint.clone(), tokio::spawn(stream.read_changes())));
        }
        let workload = clients::run(client, endpoints, options, started, completed);
        let (operations, output) = tokio::join!(workload, concurrent_task);
        sleep(EXPIRY_WAIT).await;
        let sentinel =
            PutOptions { idempotency_key: Some(IdempotencyKey::random()), ..PutOptions::default() };
        client.kv_put(&format!("{}{}", options.prefix, Key::End), "0", &sentinel).await?;
        let streams = collect_streams(streams).await?;
        let (lists, missing) =
            lists::read_from_all_members(client, endpoints, &operations, &options.prefix).await?;
        let changes = streams.first().map_or(&[][..], |(_, changes)| changes);
        // A failure here must not hide violations in the rest of the history.
        let historical_reads =
            historical_reads::sample(&node_clients, changes, &options.prefix).await;
        Ok((
            Self {
                operations,
                streams,
                lists,
                missing_members: missing,
                historical_reads: historical_reads.map_err(|error| error.to_string()),
            },
            output,
        ))
    }

    /// Returns all consistency violations in the history.
    pub fn violations(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        let mut report =
            |description| violations.push(Violation { description, operations: Vec::new() });
        if let [(first_name, first), others @ ..] = &self.streams[..] {
            for (other, changes) in others {
                if let Some(difference) = describe_difference(first, changes) {
                    report(format!(
                        "the watch streams from {first_name} and {other} differ: {difference}"
                    ));
                }
            }
        }
        let (empty, mut lists) = (Lists::new(), self.lists.iter());
        let (first_name, ages) =
            lists.next().map_or(("", &empty), |(node, ages)| (node.as_str(), ages));
        for (other, _) in lists.filter(|(_, other_ages)| *other_ages != ages) {
            report(format!("{first_name} and {other} have different age lists"));
        }
        violations.extend(check_history(&self.operations, self.changes(), ages));
        let reads = self.historical_reads.as_deref().unwrap_or_default();
        violations.extend(historical_reads::check(reads, self.changes()));
        violations
    }

    /// Returns the changes reported by the first stream.
    pub fn changes(&self) -> &[Change] {
        self.streams.first().map_or(&[], |(_, changes)| changes)
    }
}

/// Creates one client per endpoint. Each client prefers its own endpoint and fails over to the
/// others.
pub fn client_per_endpoint(client: &Client, endpoints: &[Endpoint]) -> Result<Vec<Client>, Error> {
    let rotated =
        |first| endpoints.iter().cycle().skip(first).take(endpoints.len()).cloned().collect();
    (0..endpoints.len())
        .map(|first| Client::new(rotated(first), client.options().clone()))
        .collect()
}

type StreamTask = tokio::task::JoinHandle<Result<Option<Vec<Change>>, String>>;

/// Collects the changes from each stream. Skips streams that could not be resumed, and fails if
/// none remain.
async fn collect_streams(
    streams: Vec<(Endpoint, StreamTask)>,
) -> Result<Vec<(Endpoint, Vec<Change>)>, Error> {
    let (mut collected, mut history_lost) = (Vec::new(), None);
    for (endpoint, task) in streams {
        let changes = match timeout(STREAM_TIMEOUT, task).await {
            Ok(Ok(changes)) => changes,
            Ok(Err(panicked)) => Err(panicked.to_string()),
            Err(_) => Err(format!("the last change did not arrive within {STREAM_TIMEOUT:?}")),
        };
        let failed = |reason| Error::Protocol {
            endpoint: endpoint.clone(),
            reason: format!("the check is inconclusive: the watch stream failed: {reason}"),
            source: None,
        };
        if let Some(changes) = changes.map_err(failed)? {
            collected.push((endpoint, changes));
        } else {
            history_lost = Some(failed(HISTORY_LOST.to_owned()));
        }
    }
    if let (true, Some(error)) = (collected.is_empty(), history_lost) {
        return Err(error);
    }
    Ok(collected)
}
