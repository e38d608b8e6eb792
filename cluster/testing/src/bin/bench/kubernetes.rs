//! `bench kubernetes`: runs a real kube-apiserver on three nodes of Hearth, then on three of etcd.
//!
//! The first phase is a fixed workload, for which it reports the CPU time of the store. Each client
//! repeatedly creates a ConfigMap, reads it, updates it twice and records an Event. Every tenth
//! time it lists a page, and every other time it deletes the ConfigMap.
//!
//! The second phase kills the store's leader several times while clients update ConfigMaps. A stall
//! is the time that one update takes, including its retries.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use hearth_testing::address::free_address;
use hearth_testing::process::{Process, log_tail};
use hearth_testing::{binary, credentials, wait};
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::output::{median, targets_table};
use crate::setup::{self, ServerArguments};
use crate::versus::options::System;
use crate::versus::target::TargetCluster;

const CLIENTS: usize = 8;
/// Bearer token of the administrator. The API server listens only on loopback.
const TOKEN: &str = "a-token-that-is-only-for-a-measurement";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const DATA_BYTES: usize = 1024;
/// Maximum time for the API server to start, and for a request.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Time before a kill, in which the API server reconnects to the node that was killed last.
const BEFORE_KILL: Duration = Duration::from_secs(3);
/// Time after a kill in which clients start new updates.
const AFTER_KILL: Duration = Duration::from_secs(2);
/// Pause between a client's updates, so that a stall is not a wait for the CPUs.
const UPDATE_PAUSE: Duration = Duration::from_millis(40);

/// Compare Hearth and etcd as the store of a Kubernetes API server.
#[derive(clap::Args)]
pub struct Arguments {
    /// etcd executable, as a path or a name on PATH.
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    etcd: PathBuf,
    /// kube-apiserver executable, as a path or a name on PATH.
    #[arg(long, value_name = "PATH", default_value = "kube-apiserver")]
    kube_apiserver: PathBuf,
    /// Number of ConfigMaps that each of the 8 clients creates.
    #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u32).range(1..))]
    objects: u32,
    /// Number of times to kill the leader.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    kills: u32,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    setup::print_machine()?;
    let hearth = measure(&arguments, System::Grpc, binary::hearthd()?).await?;
    let etcd = measure(&arguments, System::Etcd, &arguments.etcd).await?;
    let rows = [("store CPU time, ms", 0.4), ("longest write stall, ms", 0.2)];
    let rows = (rows.into_iter().enumerate())
        .map(|(i, (name, target))| (name.to_owned(), [hearth[i], etcd[i]], target));
    println!("{}", targets_table(rows));
    Ok(())
}

/// Returns the CPU time of the store and the longest stall, in milliseconds.
async fn measure(arguments: &Arguments, system: System, program: &Path) -> Result<[f64; 2]> {
    let directory = tempfile::TempDir::with_prefix("hearth-kubernetes-")?;
    let directory = directory.path();
    let mut store = TargetCluster::start(system, program, directory, &arguments.servers).await?;
    let server = ApiServer::start(&arguments.kube_apiserver, &store, directory).await?;
    let phases = async {
        let mut clients = server.connect_when_ready().await?;
        let (started, before) = (Instant::now(), store.cpu_time()?);
        let workloads = (clients.iter_mut()).map(|client| client.run_workload(arguments.objects));
        try_join_all(workloads).await?;
        let cpu_ms = store.cpu_time()?.saturating_sub(before).as_secs_f64() * 1e3;
        let seconds = started.elapsed().as_secs_f64();
        println!("{}: the workload took {seconds:.1} s", store.version);

        let mut stalls_ms = Vec::new();
        for _ in 0..arguments.kills {
            stalls_ms.push(kill_leader(&mut store, &mut clients).await?.as_secs_f64() * 1e3);
        }
        let median_ms = median(stalls_ms.clone());
        println!("longest stall per kill: {stalls_ms:.0?} ms, median {median_ms:.0} ms");
        anyhow::Ok([cpu_ms, stalls_ms.into_iter().fold(0.0, f64::max)])
    };
    let results = phases.await;
    results.with_context(|| format!("{}\n{}", store.log_tails(), log_tail(&server.log)))
}

/// Kills the leader under load and restarts it. Returns the longest stall of any client.
async fn kill_leader(store: &mut TargetCluster, clients: &mut [Client]) -> Result<Duration> {
    let leader = store.leader().await?;
    let kill_at = Instant::now() + BEFORE_KILL;
    let updates = clients.iter_mut().map(|client| client.update_around(kill_at));
    let kill = async {
        tokio::time::sleep_until(kill_at.into()).await;
        // Waiting for the exit here would block the clients, which share this thread.
        store.process(leader)?.signal(Signal::KILL)
    };
    let (stalls, ()) = tokio::try_join!(try_join_all(updates), kill)?;
    store.kill(leader)?;
    store.restart(leader).await?;
    Ok(stalls.into_iter().max().unwrap_or_default())
}

/// A kube-apiserver process, killed on drop.
struct ApiServer {
    address: SocketAddr,
    certificate: PathBuf,
    log: PathBuf,
    _process: Process,
}

impl ApiServer {
    async fn start(program: &Path, store: &TargetCluster, directory: &Path) -> Result<Self> {
        let address = free_address()?;
        let write = |name: &str, contents: String| {
            let path = directory.join(name);
            std::fs::write(&path, contents).with_context(|| format!("write {}", path.display()))?;
            anyhow::Ok(path)
        };
        let identity = rcgen::generate_simple_self_signed([address.ip().to_string()])?;
        let certificate = write("apiserver.crt", identity.cert.pem())?;
        let key = write("apiserver.key", identity.signing_key.serialize_pem())?;
        let users = write("users.csv", format!("{TOKEN},admin,admin,system:masters\n"))?;
        let nodes = store.addresses().await?.into_iter();
        let urls: Vec<_> = nodes.map(|node| format!("http://{node}")).collect();
        let flags = [
            format!("--etcd-servers={}", urls.join(",")),
            format!("--bind-address={}", address.ip()),
            format!("--secure-port={}", address.port()),
            // The address is only recorded, but must not be a loopback address.
            "--advertise-address=192.0.2.1".to_owned(),
            "--service-cluster-ip-range=10.0.0.0/24".to_owned(),
            format!("--tls-cert-file={}", certificate.display()),
            format!("--tls-private-key-file={}", key.display()),
            format!("--token-auth-file={}", users.display()),
            "--service-account-issuer=https://issuer.invalid".to_owned(),
            format!("--service-account-key-file={}", certificate.display()),
            format!("--service-account-signing-key-file={}", key.display()),
        ];
        let log = directory.join("apiserver.log");
        Ok(Self {
            _process: Process::start_program(program, &flags, &[], &log)?,
            address,
            certificate,
            log,
        })
    }

    async fn connect_when_ready(&self) -> Result<Vec<Client>> {
        wait::until(TIMEOUT, "kube-apiserver ready", async || {
            let mut client = self.connect(0).await?;
            client.get("/readyz").await?;
            client.get("/api/v1/namespaces/default").await
        })
        .await?;
        try_join_all((0..CLIENTS).map(|number| self.connect(number))).await
    }

    async fn connect(&self, number: usize) -> Result<Client> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let tls = credentials::client_tls(&self.certificate)?;
        let stream = tls.connect(self.address.ip().into(), stream).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The next request reports any error of the connection.
        tokio::spawn(async move { drop(connection.await) });
        Ok(Client { sender, number, updates: 0 })
    }
}

/// A connection to the API server. Each client has its own objects.
struct Client {
    sender: SendRequest<Full<Bytes>>,
    number: usize,
    /// Number of updates so far. The API server would skip an update that changes nothing.
    updates: u64,
}

impl Client {
    async fn run_workload(&mut self, objects: u32) -> Result<()> {
        for object in 0..objects {
            let name = self.object_name(object);
            let path = format!("{CONFIG_MAPS}/{name}");
            let data = json!({ "data": "x".repeat(DATA_BYTES) });
            let config_map = json!({ "metadata": { "name": name }, "data": data });
            self.send(Method::POST, CONFIG_MAPS, Some(config_map)).await?;
            self.get(&path).await?;
            self.update(&path).await?;
            self.update(&path).await?;
            let event = json!({
                "metadata": { "name": name },
                "involvedObject": { "kind": "ConfigMap", "namespace": "default", "name": name },
                "reason": "Updated",
            });
            self.send(Method::POST, EVENTS, Some(event)).await?;
            if object % 10 == 0 {
                self.get(&format!("{CONFIG_MAPS}?limit=50")).await?;
            }
            if object % 2 == 1 {
                self.send(Method::DELETE, &path, None).await?;
            }
        }
        Ok(())
    }

    /// Updates the first object of the workload until [`AFTER_KILL`] after `kill_at`. Returns the
    /// duration of the slowest update that completed after the kill.
    async fn update_around(&mut self, kill_at: Instant) -> Result<Duration> {
        let path = format!("{CONFIG_MAPS}/{}", self.object_name(0));
        let mut longest = Duration::ZERO;
        while Instant::now() < kill_at + AFTER_KILL {
            let started = Instant::now();
            wait::until(TIMEOUT, "an update succeeds", async || self.update(&path).await).await?;
            if Instant::now() > kill_at {
                longest = longest.max(started.elapsed());
            }
            sleep(UPDATE_PAUSE).await;
        }
        Ok(longest)
    }

    fn object_name(&self, object: u32) -> String {
        format!("bench-{}-{object}", self.number)
    }

    async fn get(&mut self, path: &str) -> Result<()> {
        self.send(Method::GET, path, None).await
    }

    async fn update(&mut self, path: &str) -> Result<()> {
        self.updates += 1;
        let patch = json!({ "data": { "update": self.updates.to_string() } });
        self.send(Method::PATCH, path, Some(patch)).await
    }

    async fn send(&mut self, method: Method, path: &str, body: Option<Value>) -> Result<()> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = Request::builder()
            .method(&method)
            .uri(path)
            .header("host", "localhost")
            .header("authorization", format!("Bearer {TOKEN}"))
            .header("content-type", content_type)
            .body(body.map_or_else(Full::default, |body| body.to_string().into()))?;
        let exchange = timeout(TIMEOUT, async {
            self.sender.ready().await?;
            let (head, body) = self.sender.send_request(request).await?.into_parts();
            let (status, body) = (head.status, body.collect().await?.to_bytes());
            ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
            Ok(())
        });
        let result = exchange.await.map_err(Into::into).flatten();
        result.with_context(|| format!("{method} {path}"))
    }
}
