//! Pauses and partitions.

use std::sync::mpsc::{SyncSender, sync_channel};

use tokio::runtime::Handle;

use super::Cluster;
use super::network::node_name;
use crate::node::embedded::Node;

/// A worker thread that runs no task until this is dropped.
pub(super) struct BlockedWorker {
    _release: SyncSender<()>,
}

impl BlockedWorker {
    /// Waits for a free worker of `runtime`, and blocks it. Returns `None` if the runtime has ended.
    fn new(runtime: &Handle) -> Option<Self> {
        let (sender, receiver) = sync_channel(0);
        runtime.spawn(async move { while receiver.recv().is_ok() {} });
        sender.send(()).is_ok().then_some(Self { _release: sender })
    }
}

impl Cluster {
    /// Freezes a node as SIGSTOP does, if it is running. Its connections stay open, but it responds
    /// to nothing. Blocks until its handlers and jobs have reached their next `await`.
    ///
    /// Code on other threads keeps running, such as `spawn_blocking` and the test's own calls of
    /// [`Cluster::store`]. Stopping or killing a node resumes it first.
    ///
    /// The node looks like one that is writing a core dump, so the jobs that it was running wait until it
    /// is resumed, for at most two minutes. After a [partition](Cluster::partition), they move within seconds.
    ///
    /// ```
    /// use hearth::{App, Key, testing::Cluster};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), hearth::BoxError> {
    /// let mut cluster = Cluster::start(3, || App::new("test", "0")).await?;
    /// let old = cluster.leader().await?;
    /// cluster.pause(old);
    /// let new = cluster.leader().await?;
    /// assert_eq!(cluster.store(new).add(Key::new("visits"), 1).await?, 1);
    /// cluster.resume(old);
    /// # Ok(()) }
    /// ```
    pub fn pause(&mut self, node: usize) {
        let member = &mut self.members[node];
        if let Some(Node { runtimes, context, .. }) = &member.node
            && member.blocked_workers.is_empty()
        {
            let role = context.state().and_then(|it| it.hosted.role_runtime.get().cloned());
            // The application is first, because a handler may block until the store responds.
            for runtime in [&runtimes.application].into_iter().chain(&role).chain([&runtimes.node])
            {
                let workers = 0..runtime.metrics().num_workers();
                member.blocked_workers.extend(workers.filter_map(|_| BlockedWorker::new(runtime)));
            }
        }
    }

    /// Lets a node continue, if it is paused.
    pub fn resume(&mut self, node: usize) {
        self.members[node].blocked_workers.clear();
    }

    /// Separates `nodes` from the other nodes, and replaces any earlier partition. Messages between
    /// the two sides are delayed without an error. Clients still reach every node.
    ///
    /// # Panics
    /// If the peers use a secret or certificates, because encryption hides the sender of a message.
    #[track_caller]
    pub fn partition(&self, nodes: &[usize]) {
        let count = self.members.len();
        assert!(nodes.iter().all(|node| *node < count), "{nodes:?}: there are only {count} nodes");
        assert!(
            !self.network.borrow().is_encrypted,
            "cannot partition encrypted connections. Remove the peer secret and certificates"
        );
        let names = nodes.iter().copied().map(node_name).collect();
        self.network.send_modify(|network| network.partitioned = names);
    }

    /// Ends the partition, and delivers the delayed messages.
    pub fn heal(&self) {
        self.network.send_modify(|network| network.partitioned.clear());
    }

    /// Returns the running nodes that are neither paused nor partitioned from the majority.
    pub(super) fn reachable(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.members.iter().enumerate().filter_map(|(node, member)| {
            let (network, count) = (self.network.borrow(), self.members.len());
            let side = (0..count).filter(|it| network.connects(&node_name(node), &node_name(*it)));
            let is_reachable = member.blocked_workers.is_empty() && 2 * side.count() > count;
            is_reachable.then_some((node, member.node.as_ref()?))
        })
    }
}
