//! A network between nodes that can be cut, in both directions or in one, and that can be slow or reset connections.
//!
//! Each node is reached by the others through a relay, whose address is the one that it tells. The first bytes of a
//! connection say who calls. While two nodes are apart, what they send each other waits, as packets that are lost and sent
//! again do: neither side is told anything. Clients are not concerned.
//!
//! Known shortcoming: a connection to a node that does not run is accepted and closed, instead of refused.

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
use crate::peer::{Lane, caller_lane, caller_name, frame, read_frame};

/// Bytes that a relay passes on at once.
const PIECE_BYTES: usize = 64 << 10;

/// What does not get through, by the names of the nodes.
#[derive(Debug, Clone, Default)]
struct Cuts {
    /// These reach each other, and none of the others.
    apart: BTreeSet<String>,
    /// To these come votes and heartbeats, but no entries and no snapshots.
    starved: BTreeSet<String>,
    /// What these send does not arrive, and they hear all that is sent to them.
    mute: BTreeSet<String>,
    /// Each piece on its way to or from these takes so long, one behind the other.
    slow: BTreeMap<String, Duration>,
    /// How often all connections of these were reset.
    resets: BTreeMap<String, u64>,
}

/// The network of one cluster.
#[derive(Debug)]
pub struct Network {
    cuts: watch::Sender<Cuts>,
    /// Pieces that waited for a cut to end, and connections that were reset.
    hindered: Arc<AtomicU64>,
}

/// The way to one node. Gone when dropped, with all connections.
#[derive(Debug)]
pub struct Relay {
    /// Where the others reach the node.
    pub address: SocketAddr,
    accepting: JoinHandle<()>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Network {
    /// One in which everybody reaches everybody.
    #[must_use]
    pub fn new() -> Self {
        Self { cuts: watch::Sender::default(), hindered: Arc::default() }
    }

    /// Cuts the nodes with these names off from all others, until it is called again.
    pub fn partition(&self, names: impl IntoIterator<Item = String>) {
        self.cuts.send_modify(|cuts| cuts.apart = names.into_iter().collect());
    }

    /// Keeps entries and snapshots from the nodes with these names, until it is called again. They go on to hear of
    /// their leader, as behind a line that is full.
    pub fn starve(&self, names: impl IntoIterator<Item = String>) {
        self.cuts.send_modify(|cuts| cuts.starved = names.into_iter().collect());
    }

    /// Nothing that the nodes with these names send arrives, until it is called again. They hear the others.
    pub fn mute(&self, names: impl IntoIterator<Item = String>) {
        self.cuts.send_modify(|cuts| cuts.mute = names.into_iter().collect());
    }

    /// Whatever is sent to or from these nodes takes so long for each 64 KiB, until it is called again.
    pub fn slow_down(&self, names: impl IntoIterator<Item = (String, Duration)>) {
        self.cuts.send_modify(|cuts| cuts.slow = names.into_iter().collect());
    }

    /// Resets all connections to and from this node. New ones come about.
    pub fn reset(&self, name: &str) {
        self.cuts.send_modify(|cuts| *cuts.resets.entry(name.to_owned()).or_default() += 1);
    }

    /// How often anything was kept back, slowed down or reset so far.
    #[must_use]
    pub fn hindered(&self) -> u64 {
        self.hindered.load(Ordering::Relaxed)
    }

    /// A way to the node `name`, which listens on `target`.
    ///
    /// # Errors
    /// When there is no address for it.
    pub fn relay(&self, name: &str, target: SocketAddr) -> Result<Relay> {
        let listener = address::listener()?;
        let address = listener.local_addr().context("its address")?;
        listener.set_nonblocking(true).context("a listener that does not block")?;
        let listener = TcpListener::from_std(listener).context("a listener")?;
        let (name, cuts, hindered) = (name.to_owned(), self.cuts.subscribe(), Arc::clone(&self.hindered));
        let accepting = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let way = Way {
                    caller: String::new(),
                    callee: name.clone(),
                    is_bulk: false,
                    cuts: cuts.clone(),
                    hindered: Arc::clone(&hindered),
                };
                connections.spawn(pass_on(caller, target, way));
            }
        });
        Ok(Relay { address, accepting })
    }
}

impl Default for Network {
    fn default() -> Self {
        Self::new()
    }
}

/// Connects a caller with a node, for as long as both want. How it ended is theirs to find out.
async fn pass_on(mut caller: TcpStream, target: SocketAddr, mut way: Way) {
    let connected = async {
        let (id, hello) = read_frame(&mut caller).await?;
        way.is_bulk = matches!(caller_lane(&hello), Some(Lane::Append | Lane::Snapshot));
        way.caller = caller_name(&hello).unwrap_or_default();
        way.clone().open(Sender::Caller).await?;
        let mut node = TcpStream::connect(target).await?;
        node.set_nodelay(true)?;
        caller.set_nodelay(true)?;
        node.write_all(&frame(id, &hello)).await?;
        let ((from_caller, to_caller), (from_node, to_node)) = (caller.split(), node.split());
        let both = async {
            tokio::try_join!(
                copy(from_caller, to_node, way.clone(), Sender::Caller),
                copy(from_node, to_caller, way.clone(), Sender::Callee)
            )
        };
        tokio::select! {
            ended = both => ended.map(drop),
            () = way.clone().wait_reset() => {
                caller.set_zero_linger()?;
                node.set_zero_linger()
            }
        }
    };
    // Both see their connection end.
    let _: io::Result<()> = connected.await;
}

/// Between two nodes.
#[derive(Clone)]
struct Way {
    caller: String,
    callee: String,
    /// Whether it is for entries or a snapshot.
    is_bulk: bool,
    cuts: watch::Receiver<Cuts>,
    hindered: Arc<AtomicU64>,
}

/// Which end of a way sends.
#[derive(Clone, Copy)]
enum Sender {
    Caller,
    Callee,
}

impl Way {
    /// Waits until nothing is in the way, and for as long as it takes.
    async fn open(&mut self, sender: Sender) -> io::Result<()> {
        let (caller, callee, is_bulk) = (&self.caller, &self.callee, self.is_bulk);
        let sender = match sender {
            Sender::Caller => caller,
            Sender::Callee => callee,
        };
        let is_open = |cuts: &Cuts| {
            cuts.apart.contains(caller) == cuts.apart.contains(callee)
                && !(is_bulk && cuts.starved.contains(callee))
                && !cuts.mute.contains(sender)
        };
        let delay = {
            let cuts = self.cuts.borrow();
            let delay = cuts.slow.get(caller).max(cuts.slow.get(callee)).copied().unwrap_or_default();
            if !is_open(&cuts) || !delay.is_zero() {
                self.hindered.fetch_add(1, Ordering::Relaxed);
            }
            delay
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.cuts.wait_for(is_open).await.map(drop).map_err(|_| io::ErrorKind::NotConnected.into())
    }

    /// Returns when the connection is to be reset.
    async fn wait_reset(mut self) {
        let resets = |cuts: &Cuts| [&self.caller, &self.callee].map(|name| cuts.resets.get(name).copied());
        let before = resets(&self.cuts.borrow());
        // Without the network there is nothing to reset: the relay ends by itself.
        if self.cuts.wait_for(|cuts| resets(cuts) != before).await.is_err() {
            std::future::pending::<()>().await;
        }
        self.hindered.fetch_add(1, Ordering::Relaxed);
    }
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut way: Way, sender: Sender) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let length = from.read(&mut piece).await?;
        way.open(sender).await?;
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&piece[..length]).await?;
    }
}
