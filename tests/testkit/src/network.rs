//! Network fault injection between nodes: symmetric and one-way partitions, delays and connection
//! resets.
//!
//! Peers reach each node through a relay, whose address the node advertises. The first frame of a
//! connection identifies the caller. While two nodes are partitioned, their traffic is delayed
//! without any error on either side, like lost packets that TCP retransmits. Client traffic is not
//! affected.
//!
//! Known limitation: a connection to a stopped node is accepted and then closed, rather than
//! refused.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::address;
use crate::peer::{Channel, caller_channel, caller_name, encode_frame, read_frame};

/// Maximum number of bytes that a relay forwards at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// Active network faults, by node name.
#[derive(Debug, Clone, Default)]
struct LinkFaults {
    /// Nodes that can reach each other, but not the rest of the cluster.
    partitioned: BTreeSet<String>,
    /// Nodes that receive votes and heartbeats, but no log entries or snapshots.
    replication_blocked: BTreeSet<String>,
    /// Nodes whose outbound traffic is blocked. They still receive inbound traffic.
    outbound_blocked: BTreeSet<String>,
    /// Delay per chunk sent to or from each node. Chunks are delayed sequentially.
    delays: BTreeMap<String, Duration>,
    /// Number of times that each node's connections have been reset.
    resets: BTreeMap<String, u64>,
}

/// The simulated peer network of a cluster.
#[derive(Debug, Default)]
pub struct Network {
    faults: watch::Sender<LinkFaults>,
    /// Number of chunks that were blocked or delayed, plus connections that were reset.
    disruptions: Arc<AtomicU64>,
    /// Whether the nodes use a protocol other than Hearth's.
    is_opaque: bool,
}

/// A TCP proxy in front of one node. Dropping it closes the listener and all connections.
#[derive(Debug)]
pub struct Relay {
    /// The address at which peers reach the node.
    pub address: SocketAddr,
    accept_task: JoinHandle<()>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

impl Network {
    /// Returns a network for any protocol. It cannot identify callers, so faults apply only to the
    /// connections that the named nodes accept.
    pub fn opaque() -> Self {
        Self { is_opaque: true, ..Self::default() }
    }

    /// Partitions the named nodes from all other nodes. Replaces the previous partition.
    pub fn partition(&self, names: impl IntoIterator<Item = String>) {
        self.faults.send_modify(|faults| faults.partitioned = names.into_iter().collect());
    }

    /// Blocks log entries and snapshots sent to the named nodes. They still receive heartbeats from
    /// the leader, as on a saturated link. Replaces the previous set of nodes.
    pub fn block_replication(&self, names: impl IntoIterator<Item = String>) {
        self.faults.send_modify(|faults| faults.replication_blocked = names.into_iter().collect());
    }

    /// Blocks all traffic sent by the named nodes. They still receive traffic. Replaces the
    /// previous set of nodes.
    pub fn block_outbound(&self, names: impl IntoIterator<Item = String>) {
        self.faults.send_modify(|faults| faults.outbound_blocked = names.into_iter().collect());
    }

    /// Delays each chunk (up to 64 KiB) sent to or from the named nodes by the given duration.
    /// Replaces the previous delays.
    pub fn set_delays(&self, names: impl IntoIterator<Item = (String, Duration)>) {
        self.faults.send_modify(|faults| faults.delays = names.into_iter().collect());
    }

    /// Resets all connections to and from the named node. New connections are not affected.
    pub fn reset_connections(&self, name: &str) {
        self.faults.send_modify(|faults| *faults.resets.entry(name.to_owned()).or_default() += 1);
    }

    /// Returns the number of times that traffic has been blocked, delayed or reset.
    pub fn disruptions(&self) -> u64 {
        self.disruptions.load(Ordering::Relaxed)
    }

    /// Starts a relay for the node `name`, which listens on `target`.
    ///
    /// # Errors
    /// The relay cannot bind a listener.
    pub fn start_relay(&self, name: &str, target: SocketAddr) -> Result<Relay> {
        let listener = address::listener()?;
        let address = listener.local_addr().context("get the relay address")?;
        listener.set_nonblocking(true).context("make the relay listener non-blocking")?;
        let listener = TcpListener::from_std(listener)
            .context("register the relay listener with the runtime")?;
        let (name, faults, disruptions) =
            (name.to_owned(), self.faults.subscribe(), Arc::clone(&self.disruptions));
        let is_opaque = self.is_opaque;
        let accept_task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let link = Link {
                    caller: String::new(),
                    callee: name.clone(),
                    is_bulk: false,
                    faults: faults.clone(),
                    disruptions: Arc::clone(&disruptions),
                };
                connections.spawn(proxy_connection(caller, target, link, is_opaque));
            }
        });
        Ok(Relay { address, accept_task })
    }
}

/// Proxies a connection from `caller` to `target` until it is closed. Errors are left for the two
/// endpoints to detect.
async fn proxy_connection(
    mut caller: TcpStream,
    target: SocketAddr,
    mut link: Link,
    is_opaque: bool,
) {
    let proxy = async {
        let mut first_frame = None;
        if !is_opaque {
            // A node with credentials first tries to authenticate, which would hide its name.
            let mut first_byte = [0];
            if caller.peek(&mut first_byte).await? == 0 || first_byte != [0] {
                return Ok(());
            }
            let (id, handshake) = read_frame(&mut caller).await?;
            link.is_bulk =
                matches!(caller_channel(&handshake), Some(Channel::Append | Channel::Snapshot));
            link.caller = caller_name(&handshake).unwrap_or_default();
            first_frame = Some(encode_frame(id, &handshake));
        }
        link.clone().wait_unblocked(Sender::Caller).await?;
        let mut node = TcpStream::connect(target).await?;
        node.set_nodelay(true)?;
        caller.set_nodelay(true)?;
        if let Some(frame) = first_frame {
            node.write_all(&frame).await?;
        }
        let ((from_caller, to_caller), (from_node, to_node)) = (caller.split(), node.split());
        let forwarding = async {
            tokio::try_join!(
                forward(from_caller, to_node, link.clone(), Sender::Caller),
                forward(from_node, to_caller, link.clone(), Sender::Callee)
            )
        };
        tokio::select! {
            result = forwarding => result.map(drop),
            () = link.clone().wait_reset() => {
                caller.set_zero_linger()?;
                node.set_zero_linger()
            }
        }
    };
    // Both endpoints see the connection close.
    let _: io::Result<()> = proxy.await;
}

/// A relayed connection between two nodes.
#[derive(Clone)]
struct Link {
    caller: String,
    callee: String,
    /// Whether the connection carries log entries or a snapshot.
    is_bulk: bool,
    faults: watch::Receiver<LinkFaults>,
    disruptions: Arc<AtomicU64>,
}

/// The end of a link that sends the data.
#[derive(Clone, Copy)]
enum Sender {
    Caller,
    Callee,
}

impl Link {
    /// Applies any configured delay, then waits until the link is not blocked for `sender`.
    async fn wait_unblocked(&mut self, sender: Sender) -> io::Result<()> {
        let (caller, callee, is_bulk) = (&self.caller, &self.callee, self.is_bulk);
        let sender = match sender {
            Sender::Caller => caller,
            Sender::Callee => callee,
        };
        let is_open = |faults: &LinkFaults| {
            faults.partitioned.contains(caller) == faults.partitioned.contains(callee)
                && !(is_bulk && faults.replication_blocked.contains(callee))
                && !faults.outbound_blocked.contains(sender)
        };
        let delay = {
            let faults = self.faults.borrow();
            let delay = faults
                .delays
                .get(caller)
                .max(faults.delays.get(callee))
                .copied()
                .unwrap_or_default();
            if !is_open(&faults) || !delay.is_zero() {
                self.disruptions.fetch_add(1, Ordering::Relaxed);
            }
            delay
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.faults
            .wait_for(is_open)
            .await
            .map(drop)
            .map_err(|_| io::ErrorKind::NotConnected.into())
    }

    /// Waits until the connection should be reset.
    async fn wait_reset(mut self) {
        let resets = |faults: &LinkFaults| {
            [&self.caller, &self.callee].map(|name| faults.resets.get(name).copied())
        };
        let initial_resets = resets(&self.faults.borrow());
        // Once the network is dropped, no reset can occur. The relay stops on its own.
        if self.faults.wait_for(|faults| resets(faults) != initial_resets).await.is_err() {
            std::future::pending::<()>().await;
        }
        self.disruptions.fetch_add(1, Ordering::Relaxed);
    }
}

async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut link: Link,
    sender: Sender,
) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let length = from.read(&mut chunk).await?;
        link.wait_unblocked(sender).await?;
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&chunk[..length]).await?;
    }
}
