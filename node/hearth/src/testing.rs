//! A cluster for the tests of an application.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::BoxError;
use futures_util::future::try_join_all;
use hearth_store::Store;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};

use crate::{App, Node};

/// Maximum time to wait for a leader, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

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
    _directory: TempDir,
}

struct Member {
    flags: Vec<String>,
    http: Port,
    /// `None` unless the application has its own listener.
    app: Option<Port>,
    _peer: Port,
    node: Option<Node>,
    /// The store of the latest start.
    store: Option<Store>,
}

/// A port that no other socket gets while its node is down.
struct Port {
    address: SocketAddr,
    _reservation: Option<TcpSocket>,
}

impl Port {
    fn reserve() -> std::io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?;
        // Only Linux lets the node listen on a port that such a socket is bound to.
        Ok(Self { address, _reservation: cfg!(target_os = "linux").then_some(socket) })
    }
}

impl Cluster {
    /// Starts `nodes` nodes and waits until all are ready. `app` is called for each start of a node.
    ///
    /// # Errors
    /// See [`App::start`].
    pub async fn start(
        nodes: usize,
        app: impl Fn() -> App + Send + Sync + 'static,
    ) -> Result<Self, BoxError> {
        Self::start_with_flags(nodes, app, &[]).await
    }

    /// Like [`Cluster::start`], and passes `flags` to every node.
    ///
    /// # Errors
    /// See [`App::start`].
    pub async fn start_with_flags(
        nodes: usize,
        app: impl Fn() -> App + Send + Sync + 'static,
        flags: &[&str],
    ) -> Result<Self, BoxError> {
        let directory = tempfile::Builder::new().prefix("hearth-").tempdir()?;
        let ports = (0..nodes).map(|_| Ok((Port::reserve()?, Port::reserve()?)));
        let ports: Vec<_> = ports.collect::<std::io::Result<_>>()?;
        let peers = ports.iter().zip(1..).map(|((_, peer), n)| format!("n{n}={}", peer.address));
        let initial_cluster = Vec::from_iter(peers).join(",");
        let members = ports.into_iter().zip(1..).map(|((http, peer), n)| {
            let own = [
                format!("--name=n{n}"),
                format!("--data-dir={}/n{n}", directory.path().display()),
                format!("--http-listen={}", http.address),
                format!("--peer-listen={}", peer.address),
                format!("--initial-cluster={initial_cluster}"),
            ];
            let flags = own.into_iter().chain(flags.iter().map(ToString::to_string)).collect();
            Member { flags, http, app: None, _peer: peer, node: None, store: None }
        });
        let members = members.collect();
        let mut cluster = Self { app: Box::new(app), members, _directory: directory };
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

    /// Waits until exactly one node is the leader, and returns it.
    ///
    /// # Errors
    /// Fails after a minute.
    pub async fn leader(&self) -> Result<usize, BoxError> {
        let is_leader =
            |node: &usize| self.members[*node].node.as_ref().is_some_and(Node::is_leader);
        let elected = async {
            loop {
                if let [leader] = Vec::from_iter((0..self.members.len()).filter(is_leader))[..] {
                    return leader;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        Ok(timeout(TIMEOUT, elected).await.map_err(|_| "no leader was elected within a minute")?)
    }

    /// Shuts a node down as SIGTERM does, if it is running.
    ///
    /// # Errors
    /// See [`Node::shutdown`].
    pub async fn stop(&mut self, node: usize) -> Result<(), BoxError> {
        match self.members[node].node.take() {
            Some(node) => node.shutdown().await,
            None => Ok(()),
        }
    }

    /// Stops a node as a crash does, if it is running. Its handlers and jobs are dropped at their
    /// next
    /// `await`, its connections are closed, and it hands over nothing.
    pub fn kill(&mut self, node: usize) {
        self.members[node].node.take().into_iter().for_each(Node::kill);
    }

    /// Starts a node again with its data, and stops it first if it is running. If a majority of the
    /// nodes then run, waits until they are ready.
    ///
    /// # Errors
    /// See [`App::start`].
    pub async fn restart(&mut self, node: usize) -> Result<(), BoxError> {
        self.stop(node).await?;
        self.spawn(node).await?;
        if 2 * self.running().count() > self.members.len() {
            self.wait_until_ready().await?;
        }
        Ok(())
    }

    async fn spawn(&mut self, node: usize) -> Result<(), BoxError> {
        let (member, app) = (&mut self.members[node], (self.app)());
        if app.program.has_listener() && member.app.is_none() {
            let port = member.app.insert(Port::reserve()?);
            member.flags.push(format!("--app-listen={}", port.address));
        }
        let started = Node::start(app, member.flags.iter().map(Into::into).collect()).await?;
        member.store = Some(member.node.insert(started).store());
        Ok(())
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.members.iter().filter_map(|member| member.node.as_ref())
    }

    async fn wait_until_ready(&self) -> Result<(), BoxError> {
        let ready = timeout(TIMEOUT, try_join_all(self.running().map(Node::ready))).await;
        ready.map_err(|_| "the nodes were not ready within a minute")?.map(drop)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.members.len()).for_each(|node| self.kill(node));
    }
}
