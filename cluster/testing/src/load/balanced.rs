//! Clients that go through whatever node is ready, as behind a load balancer, on connections that are kept. Nothing is
//! sent twice, so that each request that fails shows.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_cli::load::Requester;
use hearth_cli::load::http1::{self, Connection};
use tokio::task::JoinSet;

use crate::cluster::{Cluster, READY_BOUND};
use crate::load::Load;
use crate::wait;

/// How often it is looked which nodes are ready.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// For how long a node counts as ready after it was asked. Shorter than it still takes requests when it stops: this process
/// may stand still, and look too late.
const READY_FOR: Duration = Duration::from_secs(1);
/// How long [`Balanced::wait_answered`] may take.
const ANSWERED_BOUND: Duration = Duration::from_secs(60);

/// Clients that go on until they are stopped, or until a request fails.
pub struct Balanced {
    shared: Arc<Shared>,
    clients: Load<BalancedClient>,
    /// Ends with this.
    _looking: JoinSet<()>,
}

struct Shared {
    began: Instant,
    nodes: Vec<Node>,
    answered: AtomicU64,
    closed: AtomicU64,
}

/// A node as clients know it.
struct Node {
    http: SocketAddr,
    /// Until when it counts as ready, in milliseconds since the beginning.
    ready_until_ms: AtomicU64,
    /// How often it was seen not ready: a connection from before that may lead nowhere.
    outages: AtomicU64,
}

impl Shared {
    fn ms_at(&self, moment: Instant) -> u64 {
        u64::try_from(moment.saturating_duration_since(self.began).as_millis()).unwrap_or(u64::MAX)
    }
}

impl Balanced {
    /// Starts `clients` for the nodes of `cluster`.
    #[must_use]
    pub fn start(cluster: &Cluster, clients: usize) -> Self {
        let nodes = cluster.nodes().iter().map(|node| Node {
            http: node.http,
            ready_until_ms: AtomicU64::default(),
            outages: AtomicU64::default(),
        });
        let shared = Arc::new(Shared {
            began: Instant::now(),
            nodes: nodes.collect(),
            answered: AtomicU64::default(),
            closed: AtomicU64::default(),
        });
        let looking = (0..shared.nodes.len()).map(|i| look(Arc::clone(&shared), i)).collect();
        let clients = (0..clients).map(|id| BalancedClient {
            id,
            sent: 0,
            connections: shared.nodes.iter().map(|_| None).collect(),
            shared: Arc::clone(&shared),
            last_result: Ok(()),
        });
        Self { clients: Load::start_without_timeout(clients.collect()), shared, _looking: looking }
    }

    /// Requests that were answered with success.
    #[must_use]
    pub fn answered(&self) -> u64 {
        self.shared.answered.load(Ordering::Relaxed)
    }

    /// Connections that a node closed with the last answer on them, and said so.
    #[must_use]
    pub fn closed(&self) -> u64 {
        self.shared.closed.load(Ordering::Relaxed)
    }

    /// Waits for `more` answers.
    ///
    /// # Errors
    /// When they do not come within a minute, as when all clients have failed.
    pub async fn wait_answered(&self, more: u64) -> Result<()> {
        let target = self.answered() + more;
        wait::until(ANSWERED_BOUND, "answered requests", async || {
            let answered = self.answered();
            if answered >= target { Ok(()) } else { Err(format!("{answered} of {target}")) }
        })
        .await
    }

    /// Stops the clients, and gives how many requests were answered.
    ///
    /// # Errors
    /// The first request that failed.
    pub async fn stop(mut self) -> Result<u64> {
        self.clients.stop().await?.into_iter().try_for_each(|client| client.last_result)?;
        Ok(self.answered())
    }
}

/// Keeps what is known of one node as `/readyz` says.
async fn look(shared: Arc<Shared>, i: usize) {
    let node = &shared.nodes[i];
    loop {
        // From the question on: the answer may have taken long.
        let until_ms = shared.ms_at(Instant::now() + READY_FOR);
        let ask = async { Connection::open(node.http).await?.ask(&http1::get("/readyz")).await };
        if ask.await.is_ok_and(|answer| answer.status == 200) {
            node.ready_until_ms.store(until_ms, Ordering::Relaxed);
        } else {
            node.ready_until_ms.store(0, Ordering::Relaxed);
            node.outages.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Writes, reads and computes through the ready nodes in turn. Stops at its first failure.
struct BalancedClient {
    id: usize,
    sent: usize,
    /// Per node: its outage count when the connection was last used, and the connection.
    connections: Vec<Option<(u64, Connection)>>,
    shared: Arc<Shared>,
    last_result: Result<()>,
}

impl Requester for BalancedClient {
    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        self.last_result.is_ok().then_some(due)
    }

    async fn ask(&mut self, _: usize, _: u32) -> Result<(), String> {
        self.last_result = self.send().await;
        self.sent += 1;
        self.last_result.as_ref().copied().map_err(ToString::to_string)
    }
}

impl BalancedClient {
    async fn send(&mut self) -> Result<()> {
        let (client, number, shared) = (self.id, self.sent, &self.shared);
        let (nodes, connections) = (&shared.nodes, &mut self.connections);
        let began = Instant::now();
        let i = loop {
            let now_ms = shared.ms_at(Instant::now());
            let mut order = (0..nodes.len()).map(|step| (client + number + step) % nodes.len());
            if let Some(ready) = order.find(|i| now_ms < nodes[*i].ready_until_ms.load(Ordering::Relaxed)) {
                break ready;
            }
            ensure!(began.elapsed() < READY_BOUND, "no node was ready for {READY_BOUND:?}");
            tokio::time::sleep(LOOK_INTERVAL / 10).await;
        };
        let path = format!("/v1/kv/balanced/{client}");
        let request = match number % 3 {
            0 => http1::put(&path, &number.to_string()),
            1 => http1::get(&path),
            _ => http1::get("/cpu"),
        };
        let outages = nodes[i].outages.load(Ordering::Relaxed);
        // As a load balancer does with a server that was down.
        let kept = connections[i].take().filter(|(before, _)| *before == outages);
        let was_kept = kept.is_some();
        let asked = async {
            let mut connection = match kept {
                Some((_, connection)) => connection,
                None => Connection::open(nodes[i].http).await?,
            };
            let answer = connection.ask(&request).await?;
            let is_success = (200..300).contains(&answer.status);
            ensure!(is_success, "status {}: {}", answer.status, String::from_utf8_lossy(connection.body()));
            Ok((connection, answer.closes))
        };
        let what = || format!("client {client}, request {number} to node {i}, kept connection: {was_kept}");
        let (connection, closes) = asked.await.with_context(what)?;
        shared.answered.fetch_add(1, Ordering::Relaxed);
        if closes {
            shared.closed.fetch_add(1, Ordering::Relaxed);
        } else {
            connections[i] = Some((outages, connection));
        }
        Ok(())
    }
}
