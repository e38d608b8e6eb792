//! A cluster for the tests of an application.

mod clock;
mod faults;
mod network;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use hearthdb_raft::ClockShift;
use hearthdb_store::Store;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::faults::BlockedWorker;
use self::network::{Network, Port, Relay, node_name};
use crate::app::App;
use crate::config::builder::Config;
use crate::config::options::NodeOptions;
use crate::error::{NodeError, NodeErrorKind};
use crate::node::embedded::Node;

/// Maximum time to wait for a leader, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The settings that the cluster chooses for each node.
const OWN_KEYS: [&str; 7] = [
    "name",
    "data_dir",
    "app_listen",
    "http_listen",
    "peer_listen",
    "peer_advertise",
    "initial_cluster",
];

/// Real nodes within the test's process, with temporary data directories and free loopback ports.
/// They replicate over TCP and sync their disks, and are stopped when the cluster is dropped.
///
/// ```
/// use hearth::{App, Key, testing::Cluster};
///
/// const GREETING: Key<String> = Key::new("greeting");
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// let mut cluster = Cluster::start(3, || App::new("test", "0")).await?;
/// cluster.store(0).put(GREETING, "hello").await?;
/// cluster.kill(0);
/// assert_eq!(cluster.store(1).get(GREETING).await?.unwrap().value, "hello");
/// cluster.restart(0).await?;
/// # Ok(())
/// # }
/// ```
///
/// Nodes are numbered from 0. A method panics if there is no such node.
pub struct Cluster {
    members: Vec<Member>,
    network: watch::Sender<Network>,
    /// The sum of all advances of the clock.
    clock_shift_ms: watch::Sender<u64>,
    _directory: TempDir,
}

struct Member {
    /// The version of the application that the node's next start runs.
    release: Arc<dyn Fn() -> App + Send + Sync>,
    config: Config,
    http: Port,
    /// `None` unless the application has its own listener.
    app: Option<Port>,
    relay: Relay,
    /// Empty unless the node is paused.
    blocked_workers: Vec<BlockedWorker>,
    node: Option<Node>,
    /// The store of the latest start.
    store: Option<Store>,
}

impl Cluster {
    /// Starts `nodes` nodes and waits until all are ready. `app` is called for each start of a node.
    ///
    /// # Errors
    /// See [`App::start`].
    pub async fn start(
        nodes: usize,
        app: impl Fn() -> App + Send + Sync + 'static,
    ) -> Result<Self, NodeError> {
        Self::start_with(nodes, app, Config::new()).await
    }

    /// Like [`Cluster::start`], with `config` on every node.
    ///
    /// # Errors
    /// See [`App::start`]. Also fails if `config` sets a name, a data directory or an address that
    /// the cluster chooses.
    pub async fn start_with(
        nodes: usize,
        app: impl Fn() -> App + Send + Sync + 'static,
        config: Config,
    ) -> Result<Self, NodeError> {
        let invalid = |error| Err(NodeError::new(NodeErrorKind::Config, error));
        if nodes == 0 {
            return invalid(anyhow!("a cluster needs at least one node"));
        }
        if let Some(key) = OWN_KEYS.into_iter().find(|key| config.contains(key)) {
            return invalid(anyhow!("{key}: a test cluster chooses this for each node. Remove it"));
        }
        let directory = TempDir::with_prefix("hearth-").map_err(NodeError::other)?;
        let ports = (0..nodes).map(|n| Ok((node_name(n), Port::reserve()?, Relay::reserve()?)));
        let ports: Vec<_> = ports.collect::<std::io::Result<_>>().map_err(NodeError::other)?;
        let peers = ports.iter().map(|(name, _, relay)| (name, relay.advertised.address));
        let mut config = config.initial_cluster(peers);
        for (key, value) in [("backup_age_max", "0s"), ("app_open_roles", "true")] {
            if !config.contains(key) {
                config = config.set(key, value);
            }
        }
        let release: Arc<dyn Fn() -> App + Send + Sync> = Arc::new(app);
        let members = ports.into_iter().map(|(name, http, relay)| {
            let config = config.clone().data_dir(directory.path().join(&name)).name(name);
            let config = config.http_listen(http.address).peer_listen(relay.target.address);
            let config = config.peer_advertise(relay.advertised.address);
            Member {
                release: Arc::clone(&release),
                config,
                http,
                app: None,
                relay,
                blocked_workers: Vec::new(),
                node: None,
                store: None,
            }
        });
        let (members, network) = (members.collect(), watch::Sender::default());
        let mut cluster =
            Self { members, network, clock_shift_ms: watch::Sender::new(0), _directory: directory };
        // The first node bootstraps the cluster, and does not wait if the others are listening.
        for node in (0..nodes).rev() {
            cluster.spawn(node).await?;
        }
        cluster.wait_until_ready(0..nodes).await?;
        Ok(cluster)
    }

    /// Returns the URL of the application on a node, such as `http://127.0.0.1:39001`. It stays the
    /// same after a restart.
    pub fn url(&self, node: usize) -> String {
        let Member { app, http, .. } = &self.members[node];
        format!("http://{}", app.as_ref().unwrap_or(http).address)
    }

    /// Returns the URL of Hearth's API, console and metrics on a node.
    pub fn api_url(&self, node: usize) -> String {
        format!("http://{}", self.members[node].http.address)
    }

    /// Returns a node's store, which acts as the application. Its calls fail once that node has
    /// stopped, so get it again after a restart.
    pub fn store(&self, node: usize) -> Store {
        #[allow(clippy::expect_used, reason = "every node was started with the cluster")]
        self.members[node].store.clone().expect("the node has been started")
    }

    /// Waits until exactly one node is the leader, and returns it. Ignores a node that is paused, or
    /// partitioned from the majority.
    ///
    /// # Errors
    /// Fails after a minute.
    pub async fn leader(&self) -> Result<usize, NodeError> {
        let elected = async {
            loop {
                let leaders = self.reachable().filter(|(_, node)| node.is_leader());
                if let [(leader, _)] = Vec::from_iter(leaders)[..] {
                    return leader;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        let leader = timeout(TIMEOUT, elected).await;
        leader.map_err(|_| NodeError::other(anyhow!("no leader was elected within a minute")))
    }

    /// Shuts a node down as SIGTERM does, if it is running.
    ///
    /// # Errors
    /// See [`Node::shutdown`].
    pub async fn stop(&mut self, node: usize) -> Result<(), NodeError> {
        self.resume(node);
        match self.members[node].node.take() {
            Some(node) => node.shutdown().await,
            None => Ok(()),
        }
    }

    /// Stops a node as a crash does, if it is running. Its handlers and jobs are dropped at their
    /// next `await`, its connections are closed, and it hands over nothing.
    ///
    /// The jobs that it was running may have caused the crash, so they wait until it is
    /// [restarted](Cluster::restart). To see them move, [partition](Cluster::partition) it instead.
    pub fn kill(&mut self, node: usize) {
        self.resume(node);
        self.members[node].node.take().into_iter().for_each(Node::kill);
    }

    /// Starts a node again with its data, and stops it first if it is running. If a majority of the
    /// nodes then run and are connected, waits until they are ready.
    ///
    /// # Errors
    /// See [`App::start`]. Also fails if the setup does, or if stored rows fail an index, a backfill or
    /// the row check. The error names them, and the node keeps running.
    pub async fn restart(&mut self, node: usize) -> Result<(), NodeError> {
        self.stop(node).await?;
        self.spawn(node).await?;
        if self.has_quorum() {
            self.wait_until_ready(node..node + 1).await?;
        }
        Ok(())
    }

    /// Restarts the nodes one at a time with another version of the application, as a rolling upgrade
    /// does. To roll back, pass the old version.
    ///
    /// ```
    /// use hearth::{App, Table, testing::Cluster};
    ///
    /// const PRICES: Table<i64> = Table::new("prices/");
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), hearth::BoxError> {
    /// let mut cluster = Cluster::start(3, || App::new("shop", "1").table(PRICES)).await?;
    /// cluster.store(0).put(PRICES.key("tea"), &-5).await?;
    ///
    /// let unsigned = || App::new("shop", "2").table(Table::<u64>::new("prices/"));
    /// let error = cluster.upgrade(unsigned).await.unwrap_err();
    /// assert!(error.to_string().contains("prices/tea"));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Stops at the first node that fails to [restart](Cluster::restart).
    pub async fn upgrade(
        &mut self,
        app: impl Fn() -> App + Send + Sync + 'static,
    ) -> Result<(), NodeError> {
        let app = Arc::new(app);
        for node in 0..self.members.len() {
            let app = Arc::clone(&app);
            self.upgrade_node(node, move || app()).await?;
        }
        Ok(())
    }

    /// Restarts one node with another version of the application, which it keeps at later restarts. The
    /// other nodes keep theirs, so a test can use two versions at once.
    ///
    /// # Errors
    /// See [`Cluster::restart`].
    pub async fn upgrade_node(
        &mut self,
        node: usize,
        app: impl Fn() -> App + Send + Sync + 'static,
    ) -> Result<(), NodeError> {
        self.members[node].release = Arc::new(app);
        self.restart(node).await
    }

    fn has_quorum(&self) -> bool {
        2 * self.reachable().count() > self.members.len()
    }

    async fn spawn(&mut self, node: usize) -> Result<(), NodeError> {
        let member = &mut self.members[node];
        let app = (member.release)();
        let mut config = member.config.clone();
        if app.program.has_listener() {
            let port =
                member.app.take().map_or_else(Port::reserve, Ok).map_err(NodeError::other)?;
            config = config.app_listen(member.app.insert(port).address);
        } else {
            member.app = None;
        }
        let mut options = node_options(&app, &config)?;
        options.store.clock_shift = ClockShift::new(self.clock_shift_ms.subscribe());
        let started = app.start_resolved(options).await?;
        let started = member.node.insert(started);
        member.store = Some(started.store());
        let _runtime = started.runtimes.node.enter();
        member.relay.spawn(node_name(node), self.network.clone()).map_err(NodeError::other)
    }

    /// Waits for all reachable nodes. Only those in `started` must be able to run their application.
    async fn wait_until_ready(&self, started: Range<usize>) -> Result<(), NodeError> {
        let ready = self.reachable().map(|(number, node)| {
            let is_started = started.contains(&number);
            node.ready_unless_rows_fail().map(move |result| match result {
                Err(error) if !is_started && error.kind() == NodeErrorKind::Application => Ok(()),
                result => result,
            })
        });
        let ready = try_join_all(Vec::from_iter(ready));
        timeout(TIMEOUT, ready)
            .await
            .map_err(|_| NodeError::other(anyhow!("the nodes were not ready within a minute")))?
            .map(drop)
    }
}

fn node_options(app: &App, config: &Config) -> Result<NodeOptions, NodeError> {
    let mut options = app.resolve(config)?;
    // The directory and the ports are new, so no existing cluster can have this node as a member.
    options.store.bootstrap.discovery_period = Duration::ZERO;
    options.generates_token = false;
    // The relays read the peers' handshakes to partition them.
    options.generates_peer_secret = false;
    Ok(options)
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let urls = Vec::from_iter((0..self.members.len()).map(|node| self.url(node)));
        f.debug_struct("Cluster").field("urls", &urls).finish_non_exhaustive()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.members.len()).for_each(|node| self.kill(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_real_node_listens_for_an_existing_cluster() {
        let app = || App::new("test", "0");
        let cluster = Cluster::start(1, app).await.unwrap();
        let config = &cluster.members[0].config;
        let listens = |options: NodeOptions| !options.store.bootstrap.discovery_period.is_zero();
        assert!(!listens(node_options(&app(), config).unwrap()));
        assert!(listens(app().resolve(config).unwrap()));
    }
}
