//! A cluster for the tests of an application.

mod faults;
mod network;

use std::fmt;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::try_join_all;
use hearthdb_store::Store;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::faults::BlockedWorker;
use self::network::{Network, Port, Relay, node_name};
use crate::app::App;
use crate::config::builder::Config;
use crate::embedded::Node;
use crate::error::{NodeError, NodeErrorKind};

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
    app: Box<dyn Fn() -> App + Send + Sync>,
    members: Vec<Member>,
    network: watch::Sender<Network>,
    _directory: TempDir,
}

struct Member {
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
        let members = ports.into_iter().map(|(name, http, relay)| {
            let config = config.clone().data_dir(directory.path().join(&name)).name(name);
            let config = config.http_listen(http.address).peer_listen(relay.target.address);
            let config = config.peer_advertise(relay.advertised.address);
            let blocked_workers = Vec::new();
            Member { config, http, app: None, relay, blocked_workers, node: None, store: None }
        });
        let (members, network) = (members.collect(), watch::Sender::default());
        let mut cluster = Self { app: Box::new(app), members, network, _directory: directory };
        // The first node bootstraps the cluster, and does not wait if the others are listening.
        for node in (0..nodes).rev() {
            cluster.spawn(node).await?;
        }
        cluster.wait_until_ready().await?;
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
    /// [restarted](Cluster::restart). To see them move at once, [pause](Cluster::pause) it.
    pub fn kill(&mut self, node: usize) {
        self.resume(node);
        self.members[node].node.take().into_iter().for_each(Node::kill);
    }

    /// Starts a node again with its data, and stops it first if it is running. If a majority of the
    /// nodes then run and are connected, waits until they are ready.
    ///
    /// # Errors
    /// See [`App::start`]. Also fails if the setup does, or an index cannot be built. The node then keeps running.
    pub async fn restart(&mut self, node: usize) -> Result<(), NodeError> {
        self.stop(node).await?;
        self.spawn(node).await?;
        if 2 * self.reachable().count() > self.members.len() {
            self.wait_until_ready().await?;
        }
        Ok(())
    }

    async fn spawn(&mut self, node: usize) -> Result<(), NodeError> {
        let (member, app) = (&mut self.members[node], (self.app)());
        if app.program.has_listener() && member.app.is_none() {
            let port = member.app.insert(Port::reserve().map_err(NodeError::other)?);
            member.config = member.config.clone().app_listen(port.address);
        }
        let started = app.start(member.config.clone()).await?;
        let started = member.node.insert(started);
        member.store = Some(started.store());
        let _runtime = started.runtimes.node.enter();
        member.relay.spawn(node_name(node), self.network.clone()).map_err(NodeError::other)
    }

    async fn wait_until_ready(&self) -> Result<(), NodeError> {
        let ready = try_join_all(Vec::from_iter(
            self.reachable().map(|(_, node)| node.ready_unless_index_fails()),
        ));
        timeout(TIMEOUT, ready)
            .await
            .map_err(|_| NodeError::other(anyhow!("the nodes were not ready within a minute")))?
            .map(drop)
    }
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
