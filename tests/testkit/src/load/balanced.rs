//! Clients that send requests to any ready node over keep-alive connections, as a load balancer
//! would. Requests are never retried, so every failure is visible. If the cluster serves the etcd
//! API, each client reads through one API what it wrote through the other. If it requires
//! authentication, it must have the user [`ROOT`]. Like etcd's clients, they log in again when their
//! login token is refused.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearthdb_etcd_api::proto::{AuthenticateRequest, PutResponse, RangeResponse};
use hearthdb_etcd_api::{Code, Message, path};
use hearthdb_workload::load::http1;
use hearthdb_workload::load::http1::Connection;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, READY_TIMEOUT};
use crate::etcd_requests::{put_request, range};
use crate::load::clients::{Clients, Step};

/// The name and the password of the user of the etcd API.
pub const ROOT: &str = "root";
/// Interval between readiness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which a node counts as ready after a probe is sent. It is shorter than the node's
/// shutdown delay, because this process may stall and probe too late.
const READINESS_TTL: Duration = Duration::from_secs(1);
/// Timeout for a gRPC call, and for [`BalancedLoad::wait_for_successes`].
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(60);
/// At this size, the number of keys decides whether a value stays in memory.
const VALUE_BYTES: usize = 200;

/// A put creates a key, and a get verifies the client's latest put.
#[derive(Clone, Copy, Debug)]
enum Operation {
    HttpPut,
    HttpGet,
    EtcdPut,
    EtcdGet,
    Cpu,
}

/// Load-balanced clients that run until they are stopped or a request fails.
pub struct BalancedLoad {
    shared: Arc<SharedState>,
    clients: Clients<BalancedClient>,
    /// Readiness probe tasks, aborted on drop.
    _probes: JoinSet<()>,
}

struct SharedState {
    started: Instant,
    nodes: Vec<Backend>,
    /// The sequence that each client repeats.
    operations: Vec<Operation>,
    closed_connections: AtomicU64,
    /// The `Authorization` header for the HTTP API, if the cluster requires authentication.
    authorization: Option<String>,
}

/// The load balancer's view of a node.
struct Backend {
    http: SocketAddr,
    etcd: SocketAddr,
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
        use Operation::{Cpu, EtcdGet, EtcdPut, HttpGet, HttpPut};
        let operations = if cluster.etcd_api {
            vec![HttpPut, EtcdGet, EtcdPut, HttpGet, Cpu]
        } else {
            vec![HttpPut, HttpGet, Cpu]
        };
        let nodes = cluster.nodes().iter().map(|node| Backend {
            http: node.http,
            etcd: node.etcd,
            ready_until_ms: AtomicU64::default(),
            outages: AtomicU64::default(),
        });
        let shared = Arc::new(SharedState {
            started: Instant::now(),
            nodes: nodes.collect(),
            operations,
            closed_connections: AtomicU64::default(),
            authorization: cluster.node(0).client.token().map(|token| format!("Bearer {token}")),
        });
        let probes =
            (0..shared.nodes.len()).map(|i| probe_readiness(Arc::clone(&shared), i)).collect();
        let clients = (0..clients).map(|id| BalancedClient {
            id,
            sent: 0,
            puts: 0,
            login_token: None,
            connections: shared.nodes.iter().map(|_| Connections::default()).collect(),
            shared: Arc::clone(&shared),
        });
        Self { clients: Clients::start(clients), shared, _probes: probes }
    }

    /// Returns the number of successful requests.
    pub fn successes(&self) -> u64 {
        self.clients.served()
    }

    /// Returns the number of connections that a node closed gracefully, by announcing it in the
    /// last response.
    pub fn closed_connections(&self) -> u64 {
        self.shared.closed_connections.load(Ordering::Relaxed)
    }

    /// Waits until each node has served `count` more requests.
    ///
    /// # Errors
    /// A request fails, or the requests do not complete within a minute.
    pub async fn wait_for_successes(&self, count: u64) -> Result<()> {
        let nodes = Vec::from_iter(0..self.shared.nodes.len());
        self.clients.wait_served(&nodes, count, RESPONSES_TIMEOUT).await
    }

    /// Stops the clients and returns the keys and values that they wrote.
    ///
    /// # Errors
    /// Returns the error of the first failed request.
    pub async fn stop(self) -> Result<BTreeMap<String, String>> {
        let mut written = BTreeMap::new();
        for client in self.clients.stop().await? {
            written.extend((1..=client.puts).map(|put| client.key_and_value(put)));
        }
        Ok(written)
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
    puts: usize,
    /// Used on every node.
    login_token: Option<String>,
    /// Indexed by node.
    connections: Vec<Connections>,
    shared: Arc<SharedState>,
}

/// A client's idle connections to one node.
#[derive(Default)]
struct Connections {
    /// The node's outage count when they were last used.
    outages: u64,
    http: Option<Connection>,
    etcd: Option<hearthdb_etcd_api::Client>,
}

impl Step for BalancedClient {
    async fn step(&mut self) -> Result<Option<usize>> {
        let (client, number, shared) = (self.id, self.sent, &self.shared);
        let nodes = &shared.nodes;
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
        let operation = shared.operations[number % shared.operations.len()];
        let outages = nodes[i].outages.load(Ordering::Relaxed);
        // Like a load balancer, discard the connections if the server has been down.
        if self.connections[i].outages != outages {
            self.connections[i] = Connections { outages, ..Connections::default() };
        }
        self.perform(operation, i).await.with_context(|| {
            format!("client {client}, request {number} ({operation:?}) to n{}", i + 1)
        })?;
        self.sent += 1;
        Ok(Some(i))
    }
}

impl BalancedClient {
    fn key_and_value(&self, put: usize) -> (String, String) {
        let key = format!("balanced/{}/{put}", self.id);
        let value = format!("{key:-<VALUE_BYTES$}");
        (key, value)
    }

    async fn perform(&mut self, operation: Operation, i: usize) -> Result<()> {
        self.puts += usize::from(matches!(operation, Operation::HttpPut | Operation::EtcdPut));
        let (key, value) = self.key_and_value(self.puts);
        let path = format!("/v1/kv/{key}");
        match operation {
            Operation::HttpPut => {
                self.send_http(i, "PUT", &path, Some(value.as_bytes())).await?;
            }
            Operation::HttpGet => {
                let found = self.send_http(i, "GET", &path, None).await?;
                ensure!(found == value, "expected {value}, found {found}");
            }
            Operation::EtcdPut => {
                let request = put_request(key, value, 0);
                self.call_etcd(i, path::PUT, request).await.map(|PutResponse { .. }| ())?;
            }
            Operation::EtcdGet => {
                let found: RangeResponse = self.call_etcd(i, path::RANGE, range(key, "")).await?;
                let is_equal = found.kvs.first().is_some_and(|kv| kv.value == value);
                ensure!(is_equal, "expected {value}, found {found:?}");
            }
            Operation::Cpu => {
                self.send_http(i, "GET", "/cpu", None).await?;
            }
        }
        Ok(())
    }

    async fn call_etcd<Response: Message>(
        &mut self,
        i: usize,
        path: &'static str,
        request: impl Message + Clone,
    ) -> Result<Response> {
        let mut client = self.etcd_client(i).await?;
        let call = async {
            if let Some(token) = &self.login_token {
                match client.clone().with_token(token)?.unary(path, request.clone()).await {
                    Err(status) if status.code() == Code::Unauthenticated => {}
                    result => return result,
                }
            }
            if self.shared.authorization.is_some() {
                let login = AuthenticateRequest { name: ROOT.into(), password: ROOT.into() };
                let token = client.authenticate(login).await?.token;
                client = client.with_token(self.login_token.insert(token))?;
            }
            client.unary(path, request).await
        };
        Ok(tokio::time::timeout(RESPONSES_TIMEOUT, call).await??)
    }

    async fn etcd_client(&mut self, i: usize) -> Result<hearthdb_etcd_api::Client> {
        if let Some(client) = &self.connections[i].etcd {
            return Ok(client.clone());
        }
        let address = self.shared.nodes[i].etcd.to_string();
        let client = hearthdb_etcd_api::Client::connect(&address, None).await?;
        self.connections[i].etcd = Some(client.clone());
        Ok(client)
    }

    /// Returns the body of a successful response.
    async fn send_http(
        &mut self,
        i: usize,
        method: &str,
        path: &str,
        body: Option<&[u8]>,
    ) -> Result<String> {
        let (mut connection, kind) = match self.connections[i].http.take() {
            Some(connection) => (connection, "reused connection"),
            None => (Connection::open(self.shared.nodes[i].http).await?, "new connection"),
        };
        let header = self.shared.authorization.as_deref().map(|value| ("Authorization", value));
        let request = http1::encode(method, path, header.as_slice(), body);
        let response = connection.send(&request).await.context(kind)?;
        let body = String::from_utf8_lossy(connection.body()).into_owned();
        ensure!((200..300).contains(&response.status), "status {}: {body}", response.status);
        if response.closes_connection {
            self.shared.closed_connections.fetch_add(1, Ordering::Relaxed);
        } else {
            self.connections[i].http = Some(connection);
        }
        Ok(body)
    }
}
