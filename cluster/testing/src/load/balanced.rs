//! Clients that send requests to any ready node over keep-alive connections, as a load balancer
//! would. Requests are never retried, so every failure is visible.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_workload::load::http1::Connection;
use hearth_workload::load::{Requester, http1};
use tokio::task::JoinSet;

use crate::cluster::{Cluster, READY_TIMEOUT};
use crate::load::Load;
use crate::wait;

/// Interval between readiness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which a node counts as ready after a probe is sent. It is shorter than the node's
/// shutdown delay, because this process may stall and probe too late.
const READINESS_TTL: Duration = Duration::from_secs(1);
/// Timeout for [`BalancedLoad::wait_for_successes`].
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(60);

/// Load-balanced clients that run until they are stopped or a request fails.
pub struct BalancedLoad {
    shared: Arc<SharedState>,
    clients: Load<BalancedClient>,
    /// Readiness probe tasks, aborted on drop.
    _probes: JoinSet<()>,
}

struct SharedState {
    started: Instant,
    nodes: Vec<Backend>,
    successes: AtomicU64,
    closed_connections: AtomicU64,
}

/// The load balancer's view of a node.
struct Backend {
    http: SocketAddr,
    /// Time until which the node counts as ready, in milliseconds since the load started.
    ready_until_ms: AtomicU64,
    /// Number of failed readiness probes. A connection opened before a failed probe may be dead.
    outages: AtomicU64,
}

impl SharedState {
    fn elapsed_ms_at(&self, instant: Instant) -> u64 {
        u64::try_from(instant.saturating_duration_since(self.started).as_millis())
            .unwrap_or(u64::MAX)
    }
}

impl BalancedLoad {
    /// Starts `clients` clients that send requests to the nodes of `cluster`.
    #[must_use]
    pub fn start(cluster: &Cluster, clients: usize) -> Self {
        let nodes = cluster.nodes().iter().map(|node| Backend {
            http: node.http,
            ready_until_ms: AtomicU64::default(),
            outages: AtomicU64::default(),
        });
        let shared = Arc::new(SharedState {
            started: Instant::now(),
            nodes: nodes.collect(),
            successes: AtomicU64::default(),
            closed_connections: AtomicU64::default(),
        });
        let probes =
            (0..shared.nodes.len()).map(|i| probe_readiness(Arc::clone(&shared), i)).collect();
        let clients = (0..clients).map(|id| BalancedClient {
            id,
            sent: 0,
            connections: shared.nodes.iter().map(|_| None).collect(),
            shared: Arc::clone(&shared),
            last_result: Ok(()),
        });
        Self { clients: Load::start_without_timeout(clients.collect()), shared, _probes: probes }
    }

    /// Returns the number of successful requests.
    #[must_use]
    pub fn successes(&self) -> u64 {
        self.shared.successes.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that a node closed gracefully, by announcing it in the
    /// last response.
    #[must_use]
    pub fn closed_connections(&self) -> u64 {
        self.shared.closed_connections.load(Ordering::Relaxed)
    }

    /// Waits for `count` additional successful requests.
    ///
    /// # Errors
    /// The requests do not complete within a minute, for example because all clients have failed.
    pub async fn wait_for_successes(&self, count: u64) -> Result<()> {
        let target = self.successes() + count;
        wait::until(RESPONSES_TIMEOUT, "successful requests", async || {
            let successes = self.successes();
            ensure!(successes >= target, "{successes} of {target}");
            Ok(())
        })
        .await
    }

    /// Stops the clients and returns the number of successful requests.
    ///
    /// # Errors
    /// Returns the error of the first failed request.
    pub async fn stop(mut self) -> Result<u64> {
        self.clients.stop().await?.into_iter().try_for_each(|client| client.last_result)?;
        Ok(self.successes())
    }
}

/// Polls `/readyz` on node `i` and updates its readiness.
async fn probe_readiness(shared: Arc<SharedState>, i: usize) {
    let node = &shared.nodes[i];
    loop {
        // Measure from the time of the request, because the response may be delayed.
        let until_ms = shared.elapsed_ms_at(Instant::now() + READINESS_TTL);
        let probe = async { Connection::open(node.http).await?.send(&http1::get("/readyz")).await };
        if probe.await.is_ok_and(|response| response.status == 200) {
            node.ready_until_ms.store(until_ms, Ordering::Relaxed);
        } else {
            node.ready_until_ms.store(0, Ordering::Relaxed);
            node.outages.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// A client that sends write, read and CPU requests to the ready nodes in round-robin order. It
/// stops at its first failure.
struct BalancedClient {
    id: usize,
    sent: usize,
    /// Per node: its outage count when the connection was last used, and the connection.
    connections: Vec<Option<(u64, Connection)>>,
    shared: Arc<SharedState>,
    last_result: Result<()>,
}

impl Requester for BalancedClient {
    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        self.last_result.is_ok().then_some(due)
    }

    async fn send_request(&mut self, _: usize, _: u32) -> Result<(), String> {
        self.last_result = self.send().await;
        self.sent += 1;
        self.last_result.as_ref().copied().map_err(ToString::to_string)
    }
}

impl BalancedClient {
    async fn send(&mut self) -> Result<()> {
        let (client, number, shared) = (self.id, self.sent, &self.shared);
        let (nodes, connections) = (&shared.nodes, &mut self.connections);
        let started = Instant::now();
        let i = loop {
            let now_ms = shared.elapsed_ms_at(Instant::now());
            let mut order = (0..nodes.len()).map(|step| (client + number + step) % nodes.len());
            if let Some(ready) =
                order.find(|i| now_ms < nodes[*i].ready_until_ms.load(Ordering::Relaxed))
            {
                break ready;
            }
            ensure!(started.elapsed() < READY_TIMEOUT, "no node was ready for {READY_TIMEOUT:?}");
            tokio::time::sleep(PROBE_INTERVAL / 10).await;
        };
        let path = format!("/v1/kv/balanced/{client}");
        let request = match number % 3 {
            0 => http1::put(&path, &number.to_string()),
            1 => http1::get(&path),
            _ => http1::get("/cpu"),
        };
        let outages = nodes[i].outages.load(Ordering::Relaxed);
        // Like a load balancer, discard the connection if the server has been down.
        let reusable = connections[i].take().filter(|(before, _)| *before == outages);
        let is_reused = reusable.is_some();
        let exchange = async {
            let mut connection = match reusable {
                Some((_, connection)) => connection,
                None => Connection::open(nodes[i].http).await?,
            };
            let response = connection.send(&request).await?;
            let is_success = (200..300).contains(&response.status);
            ensure!(
                is_success,
                "status {}: {}",
                response.status,
                String::from_utf8_lossy(connection.body())
            );
            Ok((connection, response.closes_connection))
        };
        let describe_request = || {
            format!("client {client}, request {number} to node {i}, reused connection: {is_reused}")
        };
        let (connection, closes) = exchange.await.with_context(describe_request)?;
        shared.successes.fetch_add(1, Ordering::Relaxed);
        if closes {
            shared.closed_connections.fetch_add(1, Ordering::Relaxed);
        } else {
            connections[i] = Some((outages, connection));
        }
        Ok(())
    }
}
