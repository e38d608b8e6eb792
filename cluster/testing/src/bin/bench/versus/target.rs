//! A common interface to the clusters being compared.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use hearth_testing::address::process_loopback;
use hearth_testing::cluster::READY_TIMEOUT;
use hearth_testing::etcd::EtcdCluster;
use hearth_testing::process::{Process, log_tail};
use hearth_testing::{Cluster, credentials, wait};
use hearth_workload::load::request::PreparedRequester;
use hearth_workload::load::{Requester, http1};
use tokio_rustls::TlsConnector;

use super::grpc;
use super::options::System;
use crate::requests::{self, Operation};
use crate::setup::{self, ServerArguments};

pub const NODES: usize = EtcdCluster::NAMES.len();
pub const VALUE_BYTES: usize = 256;
/// etcd keeps every revision, so a long run would exceed its default quota of 2 GiB.
const ETCD_QUOTA_BYTES: u64 = 8 << 30;

/// A running three-node cluster of one system.
pub struct TargetCluster {
    pub system: System,
    /// First line of the server's `--version` output.
    pub version: String,
    backend: Backend,
}

enum Backend {
    /// The connector is present if clients use TLS.
    Hearth(Cluster, Option<TlsConnector>),
    Etcd(EtcdCluster),
}

impl TargetCluster {
    /// Starts `program` as `system` and waits until it is ready. Credentials and etcd's data go
    /// into `directory`.
    pub async fn start(
        system: System,
        program: &Path,
        directory: &Path,
        servers: &ServerArguments,
    ) -> Result<Self> {
        let version = version(program)?;
        let (mut options, mut tls) = (servers.options(NODES, &[]), None);
        match system {
            System::Etcd => {
                let flags = [format!("--quota-backend-bytes={ETCD_QUOTA_BYTES}")];
                let backend = Backend::Etcd(EtcdCluster::start(program, directory, &flags).await?);
                return Ok(Self { system, version, backend });
            }
            System::Hearth | System::Baseline => {}
            System::Grpc => options.etcd_api = true,
            System::PeerTls => options.flags.push(setup::peer_secret_flag(directory)?),
            System::Https => {
                let identity =
                    rcgen::generate_simple_self_signed([process_loopback().to_string()])?;
                for (name, pem) in
                    [("cert", identity.cert.pem()), ("key", identity.signing_key.serialize_pem())]
                {
                    let path = directory.join(name);
                    std::fs::write(&path, pem)
                        .with_context(|| format!("write {}", path.display()))?;
                    options.flags.push(format!("--security-tls-{name}={}", path.display()));
                }
                tls = Some(credentials::client_tls(&directory.join("cert"))?);
            }
        }
        let mut cluster = Cluster::prepare(options)?;
        for i in 0..NODES {
            cluster.set_program(i, Some(program));
            cluster.spawn(i)?;
        }
        let ready = wait_ready(&mut cluster, tls.as_ref()).await;
        let target = Self { system, version, backend: Backend::Hearth(cluster, tls) };
        ready.with_context(|| target.log_tails())?;
        Ok(target)
    }

    /// Returns the total CPU time of the servers since they started.
    pub fn cpu_time(&self) -> Result<Duration> {
        match &self.backend {
            Backend::Hearth(cluster, _) => setup::cpu_time(cluster),
            Backend::Etcd(etcd) => {
                etcd.members.iter().flat_map(|member| &member.process).map(Process::cpu_time).sum()
            }
        }
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> Result<usize> {
        wait::until(READY_TIMEOUT, "a leader", async || {
            for i in 0..NODES {
                let is_leader = match &self.backend {
                    Backend::Hearth(cluster, tls) => {
                        returns_ok(cluster.node(i).http, tls.as_ref(), "/leader").await
                    }
                    Backend::Etcd(etcd) => etcd.members[i].is_leader().await,
                };
                if is_leader? {
                    return Ok(i);
                }
            }
            bail!("{} has no leader", self.system)
        })
        .await
    }

    /// Opens `count` connections round-robin. The first goes to the leader, so all systems get the
    /// same distribution.
    pub async fn connect(&self, operation: Operation, count: u32) -> Result<Vec<TargetClient>> {
        let leader = self.leader().await?;
        let nodes: Vec<_> = (leader..leader + NODES).map(|i| i % NODES).collect();
        self.connect_to(&nodes, operation, count, VALUE_BYTES).await
    }

    /// Opens `count` connections, round-robin over the indexes in `nodes`.
    pub async fn connect_to(
        &self,
        nodes: &[usize],
        operation: Operation,
        count: u32,
        value_bytes: usize,
    ) -> Result<Vec<TargetClient>> {
        let mut clients = Vec::new();
        for (number, &i) in (0..count).zip(nodes.iter().cycle()) {
            let value = requests::random_value(number.into(), value_bytes);
            let address = self.address(i);
            clients.push(match &self.backend {
                Backend::Hearth(_, tls) if self.system != System::Grpc => {
                    let connection = open(address, tls.as_ref()).await?;
                    TargetClient::Http(
                        requests::prepare(connection, address, operation, &value).await?,
                    )
                }
                _ if operation == Operation::KeepAlive => {
                    TargetClient::Lease(grpc::Lease::open(address).await?)
                }
                _ => TargetClient::Grpc(Box::new(
                    grpc::Connection::open(address, operation, &value).await?,
                )),
            });
        }
        Ok(clients)
    }

    /// Returns the cluster, unless the system is etcd.
    pub fn hearth(&self) -> Option<&Cluster> {
        match &self.backend {
            Backend::Hearth(cluster, _) => Some(cluster),
            Backend::Etcd(_) => None,
        }
    }

    /// Returns the client addresses of all nodes, starting with the leader's.
    pub async fn addresses(&self) -> Result<Vec<SocketAddr>> {
        let leader = self.leader().await?;
        Ok((leader..leader + NODES).map(|i| self.address(i % NODES)).collect())
    }

    /// Returns the address of node `i` for the API under test.
    pub fn address(&self, i: usize) -> SocketAddr {
        match &self.backend {
            Backend::Hearth(cluster, _) if self.system == System::Grpc => {
                cluster.node(i).etcd_address()
            }
            Backend::Hearth(cluster, _) => cluster.node(i).http,
            Backend::Etcd(etcd) => etcd.members[i].address,
        }
    }

    /// Returns the process of the running node `i`.
    pub fn process(&self, i: usize) -> Result<&Process> {
        match &self.backend {
            Backend::Hearth(cluster, _) => cluster.node(i).process(),
            Backend::Etcd(etcd) => etcd.members[i].process.as_ref().context("etcd is down"),
        }
    }

    /// Kills node `i` with SIGKILL.
    pub fn kill(&mut self, i: usize) -> Result<()> {
        match &mut self.backend {
            Backend::Hearth(cluster, _) => cluster.kill(i)?,
            Backend::Etcd(etcd) => etcd.members[i].process = None,
        }
        Ok(())
    }

    /// Starts the killed node `i`, and returns the time until it serves linearizable reads.
    pub async fn restart(&mut self, i: usize) -> Result<Duration> {
        let started = Instant::now();
        match &mut self.backend {
            Backend::Hearth(cluster, _) => {
                cluster.restart(i).await?;
                cluster.node(i).client.get_key("any").await?;
            }
            Backend::Etcd(etcd) => etcd.restart_all().await?,
        }
        Ok(started.elapsed())
    }

    /// Returns the end of each server's log, for error messages.
    pub fn log_tails(&self) -> String {
        let logs: Vec<_> = match &self.backend {
            Backend::Hearth(cluster, _) => cluster.nodes().iter().map(|node| &node.log).collect(),
            Backend::Etcd(etcd) => etcd.members.iter().map(|member| &member.log).collect(),
        };
        let tails = logs.iter().map(|log| format!("--- {}\n{}", log.display(), log_tail(log)));
        format!("{}\n{}", self.version, tails.collect::<String>())
    }
}

/// A connection that sends one kind of request.
pub enum TargetClient {
    Http(PreparedRequester),
    Grpc(Box<grpc::Connection>),
    Lease(grpc::Lease),
}

impl Requester for TargetClient {
    async fn send_request(&mut self, operation: usize, key: u32) -> Result<(), String> {
        match self {
            Self::Http(connection) => connection.send_request(operation, key).await,
            Self::Grpc(connection) => connection.send(key).await,
            Self::Lease(lease) => lease.renew().await,
        }
    }
}

/// Unlike [`Cluster::wait_ready`], this also works over TLS.
async fn wait_ready(cluster: &mut Cluster, tls: Option<&TlsConnector>) -> Result<()> {
    let ready = wait::until(READY_TIMEOUT, "all nodes ready", async || {
        for i in 0..NODES {
            if let Some(status) = cluster.exit_status(i) {
                return Ok(Err(anyhow!("{} exited with {status}", cluster.node(i).name)));
            }
            if !returns_ok(cluster.node(i).http, tls, "/readyz").await? {
                bail!("{} is not ready", cluster.node(i).name);
            }
        }
        Ok(Ok(()))
    });
    ready.await.flatten()
}

async fn returns_ok(address: SocketAddr, tls: Option<&TlsConnector>, path: &str) -> Result<bool> {
    let mut connection = open(address, tls).await?;
    Ok(tokio::time::timeout(READY_TIMEOUT, connection.send(&http1::get(path))).await??.status
        == 200)
}

async fn open(address: SocketAddr, tls: Option<&TlsConnector>) -> Result<http1::Connection> {
    Ok(match tls {
        Some(tls) => {
            http1::Connection::new(format!("https://{address}").parse()?, Some(tls.clone()))
        }
        None => http1::Connection::open(address).await?,
    })
}

/// Returns the first line that `--version` prints.
fn version(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("run {}", program.display()))?;
    ensure!(output.status.success(), "{} --version: {}", program.display(), output.status);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(text.lines().next().unwrap_or_default().to_owned())
}
