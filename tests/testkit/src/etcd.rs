//! An etcd cluster, the reference for `bench` and `chaos`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::address::free_address;
use crate::cluster::READY_TIMEOUT;
use crate::http::Client;
use crate::process::{Process, log_tail};
use crate::wait;

/// Delay before a writer repeats a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Real `etcd` processes, killed on drop.
#[derive(Debug)]
pub struct EtcdCluster {
    /// The members, starting with n1.
    pub members: Vec<EtcdMember>,
    program: PathBuf,
    environment: Vec<(String, String)>,
}

/// One member of an [`EtcdCluster`].
#[derive(Debug)]
pub struct EtcdMember {
    /// Client address, for gRPC and the JSON gateway.
    pub address: SocketAddr,
    /// Client of the JSON gateway.
    client: Client,
    /// File that receives stdout and stderr.
    pub log: PathBuf,
    /// The running process. Set it to `None` to kill the member.
    pub process: Option<Process>,
    arguments: Vec<String>,
}

impl EtcdCluster {
    /// Names of the members.
    pub const NAMES: [&str; 3] = ["n1", "n2", "n3"];

    /// Starts `program` with `flags` and waits until all members are ready. Each member keeps its
    /// data in `directory/NAME/data` and logs to `directory/NAME.log`.
    ///
    /// # Errors
    /// As [`EtcdCluster::restart_all`].
    pub async fn start(program: &Path, directory: &Path, flags: &[String]) -> Result<Self> {
        let mut cluster = Self::prepare(program, directory, &Self::NAMES, flags)?;
        cluster.restart_all().await?;
        Ok(cluster)
    }

    /// Like [`EtcdCluster::start`], but starts one member that never calls fsync and is tuned to
    /// serve one request at a time with little CPU time.
    ///
    /// # Errors
    /// As [`EtcdCluster::restart_all`].
    pub async fn start_without_durability(program: &Path, directory: &Path) -> Result<Self> {
        let flags = ["--unsafe-no-fsync", "--log-level=error"].map(str::to_owned);
        let mut cluster = Self::prepare(program, directory, &Self::NAMES[..1], &flags)?;
        cluster.environment = [("GOMAXPROCS", "1"), ("GOGC", "400")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        cluster.restart_all().await?;
        Ok(cluster)
    }

    fn prepare(program: &Path, directory: &Path, names: &[&str], flags: &[String]) -> Result<Self> {
        let mut peers = Vec::new();
        for name in names {
            peers.push((name, free_address()?));
        }
        let initial: Vec<_> =
            peers.iter().map(|(name, peer)| format!("{name}=http://{peer}")).collect();
        let mut members = Vec::new();
        for (name, peer) in peers {
            let address = free_address()?;
            let mut arguments = vec![
                format!("--name={name}"),
                format!("--data-dir={}/{name}/data", directory.display()),
                format!("--listen-client-urls=http://{address}"),
                format!("--advertise-client-urls=http://{address}"),
                format!("--listen-peer-urls=http://{peer}"),
                format!("--initial-advertise-peer-urls=http://{peer}"),
                format!("--initial-cluster={}", initial.join(",")),
            ];
            arguments.extend_from_slice(flags);
            let log = directory.join(format!("{name}.log"));
            members.push(EtcdMember {
                address,
                client: Client::new(address),
                log,
                process: None,
                arguments,
            });
        }
        Ok(Self { members, program: program.to_owned(), environment: Vec::new() })
    }

    /// Starts the members that are not running, and waits until all serve linearizable reads.
    ///
    /// # Errors
    /// If a member cannot be started, exits, or is not ready within [`READY_TIMEOUT`].
    pub async fn restart_all(&mut self) -> Result<()> {
        for member in self.members.iter_mut().filter(|member| member.process.is_none()) {
            member.process = Some(Process::start_program(
                &self.program,
                &member.arguments,
                &self.environment,
                &member.log,
            )?);
        }
        let ready = wait::until(READY_TIMEOUT, "etcd ready", async || {
            for member in &mut self.members {
                if let Some(Ok(Some(status))) = member.process.as_mut().map(Process::exit_status) {
                    return Ok(Err(anyhow!(
                        "etcd exited with {status}: {}",
                        log_tail(&member.log)
                    )));
                }
                call(&member.client, "kv/range", &json!({ "key": "AA==" })).await?;
            }
            anyhow::Ok(Ok(()))
        });
        ready.await.flatten()
    }

    /// Waits for a leader, and returns its index and its process.
    ///
    /// # Errors
    /// If there is no leader within [`READY_TIMEOUT`].
    pub async fn leader(&self) -> Result<(usize, &Process)> {
        let found = wait::until(READY_TIMEOUT, "an etcd leader", async || {
            for (index, member) in self.members.iter().enumerate() {
                if member.is_leader().await? {
                    return Ok(index);
                }
            }
            Err(anyhow!("no member is the leader"))
        });
        let index: usize = found.await?;
        Ok((index, self.members[index].process.as_ref().context("etcd is down")?))
    }

    /// Starts `count` writers per member, which run until the result is dropped.
    #[must_use]
    pub fn start_writers(&self, count: usize) -> JoinSet<()> {
        let mut writers = JoinSet::new();
        for member in self.members.iter().flat_map(|member| std::iter::repeat_n(member, count)) {
            let client = member.client.clone();
            writers.spawn(async move {
                loop {
                    if put(&client).await.is_err() {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            });
        }
        writers
    }
}

impl EtcdMember {
    /// Writes a small value through this member.
    ///
    /// # Errors
    /// If the write is not acknowledged.
    pub async fn put(&self) -> Result<()> {
        put(&self.client).await
    }

    /// Returns whether this member considers itself the leader.
    ///
    /// # Errors
    /// If the status request fails.
    pub async fn is_leader(&self) -> Result<bool> {
        let status = call(&self.client, "maintenance/status", &json!({})).await?;
        Ok(status["leader"]
            == *status["header"].get("member_id").context("etcd status has no member ID")?)
    }
}

async fn put(client: &Client) -> Result<()> {
    call(client, "kv/put", &json!({ "key": "aw==", "value": "eA==" })).await.map(drop)
}

/// Calls `method`, for example `kv/put`, through etcd's JSON gateway. Keys and values are in
/// base64.
async fn call(client: &Client, method: &str, body: &Value) -> Result<Value> {
    client.request_ok(&format!("POST /v3/{method}"), body.to_string()).await?.json()
}
