//! A common interface to the clusters being compared.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hearthdb_testkit::cluster::READY_TIMEOUT;
use hearthdb_testkit::etcd::EtcdCluster;
use hearthdb_testkit::process::{Process, log_tail};
use hearthdb_testkit::{Cluster, Options, wait};

use super::client::Api;
use crate::setup;

pub const NODES: usize = EtcdCluster::NAMES.len();
/// etcd keeps every revision, so a long run would exceed its default quota of 2 GiB.
const ETCD_QUOTA_BYTES: u64 = 8 << 30;

/// A system under test.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum System {
    /// This workspace's server.
    Hearth,
    /// An earlier build of Hearth.
    Baseline,
    /// etcd, the reference system.
    Etcd,
}

impl fmt::Display for System {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Hearth => "hearth",
            Self::Baseline => "before",
            Self::Etcd => "etcd",
        })
    }
}

/// A running three-node cluster of one system.
pub struct TargetCluster {
    pub system: System,
    /// The API under test.
    pub api: Api,
    /// First line of the server's `--version` output.
    pub version: String,
    backend: Backend,
}

enum Backend {
    Hearth(Cluster),
    Etcd(EtcdCluster),
}

impl TargetCluster {
    /// Starts `program` as `system` and waits until it is ready. `api` and `options` apply only to
    /// Hearth, and `directory` only to etcd's data.
    pub async fn start(
        system: System,
        api: Api,
        program: &Path,
        directory: &Path,
        options: Options,
    ) -> Result<Self> {
        let version = version(program)?;
        if system == System::Etcd {
            let flags = [format!("--quota-backend-bytes={ETCD_QUOTA_BYTES}")];
            let backend = Backend::Etcd(EtcdCluster::start(program, directory, &flags).await?);
            return Ok(Self { system, api: Api::Grpc, version, backend });
        }
        let mut cluster = Cluster::prepare(Options { etcd_api: api == Api::Grpc, ..options })?;
        for i in 0..NODES {
            cluster.set_program(i, Some(program));
        }
        cluster.restart_all().await?;
        Ok(Self { system, api, version, backend: Backend::Hearth(cluster) })
    }

    /// Returns the total CPU time of the servers since they started.
    pub fn cpu_time(&self) -> Result<Duration> {
        match &self.backend {
            Backend::Hearth(cluster) => setup::cpu_time(cluster),
            Backend::Etcd(etcd) => {
                etcd.members.iter().flat_map(|member| &member.process).map(Process::cpu_time).sum()
            }
        }
    }

    /// Returns the reads, writes, written bytes and flushes of the volumes of all nodes since they
    /// started. Only `tests/testkit/limits` counts them; otherwise they are NaN.
    pub fn disk_counts(&self) -> [f64; 4] {
        let files = Vec::from_iter((0..NODES).map(|i| match &self.backend {
            Backend::Hearth(cluster) => cluster.node(i).data_dir.with_extension("counts"),
            Backend::Etcd(etcd) => etcd.members[i].log.with_extension("").join("data.counts"),
        }));
        let count = |file, field| -> Option<f64> {
            std::fs::read_to_string(file).ok()?.split_whitespace().nth(field)?.parse().ok()
        };
        std::array::from_fn(|i| files.iter().map(|file| count(file, i).unwrap_or(f64::NAN)).sum())
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> Result<usize> {
        let cluster = match &self.backend {
            Backend::Hearth(cluster) => cluster,
            Backend::Etcd(etcd) => return Ok(etcd.leader().await?.0),
        };
        wait::until(READY_TIMEOUT, "a leader", async || {
            for (i, node) in cluster.nodes().iter().enumerate() {
                if node.client.get("leader").await?.status == 200 {
                    return Ok(i);
                }
            }
            bail!("{} has no leader", self.system)
        })
        .await
    }

    /// Returns the client addresses of all nodes, starting with the leader's, so that all systems
    /// get the same distribution of connections.
    pub async fn addresses(&self) -> Result<Vec<SocketAddr>> {
        let leader = self.leader().await?;
        Ok((leader..leader + NODES).map(|i| self.address(i % NODES)).collect())
    }

    /// Returns the address of node `i` for the API under test.
    pub fn address(&self, i: usize) -> SocketAddr {
        match &self.backend {
            Backend::Hearth(cluster) if self.api == Api::Grpc => cluster.node(i).etcd,
            Backend::Hearth(cluster) => cluster.node(i).http,
            Backend::Etcd(etcd) => etcd.members[i].address,
        }
    }

    /// Returns the end of each server's log, for error messages.
    pub fn log_tails(&self) -> String {
        let logs: Vec<_> = match &self.backend {
            Backend::Hearth(cluster) => cluster.nodes().iter().map(|node| &node.log).collect(),
            Backend::Etcd(etcd) => etcd.members.iter().map(|member| &member.log).collect(),
        };
        let tails = logs.iter().map(|log| format!("--- {}\n{}", log.display(), log_tail(log)));
        format!("{}\n{}", self.version, tails.collect::<String>())
    }
}

/// Returns the first line that `--version` prints.
fn version(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("run {}", program.display()))?;
    ensure!(output.status.success(), "{} --version: {}", program.display(), output.status);
    let text = String::from_utf8_lossy_owned(output.stdout);
    Ok(text.lines().next().unwrap_or_default().to_owned())
}
