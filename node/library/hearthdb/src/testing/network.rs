//! The ports of a test cluster, and the relays through which its nodes reach each other.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::WriteHalf;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

/// The layout of the first frame of a peer connection, which is the same in every protocol version.
/// The caller's name follows its length, which has eight bytes in little-endian order.
const MAGIC: &[u8] = b"HEARTHPR";
const MAGIC_OFFSET: usize = 13;
const NAME_OFFSET: usize = 61;

const CHUNK_BYTES: usize = 64 << 10;

pub(super) fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// The state that the relays of a cluster share.
#[derive(Default)]
pub(super) struct Network {
    /// The names of the nodes on one side of the partition.
    pub(super) partitioned: Vec<String>,
    /// Whether a relay could not identify a caller.
    pub(super) is_encrypted: bool,
}

impl Network {
    pub(super) fn connects(&self, first: &str, second: &str) -> bool {
        let side = |name| self.partitioned.iter().any(|it| it == name);
        side(first) == side(second)
    }
}

/// A port that no other socket gets while its node is down.
pub(super) struct Port {
    pub(super) address: SocketAddr,
    _reservation: Option<TcpSocket>,
}

impl Port {
    pub(super) fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?;
        // Only Linux lets the node listen on a port that such a socket is bound to.
        Ok(Self { address, _reservation: cfg!(target_os = "linux").then_some(socket) })
    }
}

/// A TCP proxy in front of a node's peer port.
pub(super) struct Relay {
    pub(super) advertised: Port,
    pub(super) target: Port,
}

impl Relay {
    pub(super) fn reserve() -> io::Result<Self> {
        Ok(Self { advertised: Port::reserve()?, target: Port::reserve()? })
    }

    /// Relays until the current runtime ends. That must be the runtime of the node `callee`, so that
    /// a stopped node refuses connections.
    pub(super) fn spawn(&self, callee: String, network: watch::Sender<Network>) -> io::Result<()> {
        let listener = std::net::TcpListener::bind(self.advertised.address)?;
        listener.set_nonblocking(true)?;
        let (listener, target) = (TcpListener::from_std(listener)?, self.target.address);
        tokio::spawn(async move {
            loop {
                // After any error, the peer connects again.
                if let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(relay(stream, target, callee.clone(), network.clone()));
                }
            }
        });
        Ok(())
    }
}

async fn relay(
    mut inbound: TcpStream,
    target: SocketAddr,
    callee: String,
    network: watch::Sender<Network>,
) -> io::Result<()> {
    let (mut head, mut caller) = ([0; NAME_OFFSET], String::new());
    inbound.read_exact(&mut head).await?;
    if head[MAGIC_OFFSET..].starts_with(MAGIC) {
        (&mut inbound).take(head[NAME_OFFSET - 8].into()).read_to_string(&mut caller).await?;
    } else {
        network.send_modify(|network| network.is_encrypted = true);
    }
    let mut outbound = TcpStream::connect(target).await?;
    inbound.set_nodelay(true)?;
    outbound.set_nodelay(true)?;
    let ((requests, to_caller), (responses, to_callee)) = (inbound.split(), outbound.split());
    let requests = head.as_slice().chain(caller.as_bytes()).chain(requests);
    tokio::try_join!(
        forward(requests, to_callee, [&caller, &callee], network.subscribe()),
        forward(responses, to_caller, [&caller, &callee], network.subscribe()),
    )
    .map(drop)
}

/// Copies one direction of a connection, whenever the network connects its two ends.
async fn forward(
    from: impl AsyncRead + Unpin,
    mut to: WriteHalf<'_>,
    [caller, callee]: [&str; 2],
    mut network: watch::Receiver<Network>,
) -> io::Result<()> {
    let mut from = BufReader::with_capacity(CHUNK_BYTES, from);
    loop {
        let chunk = from.fill_buf().await?;
        network.wait_for(|it| it.connects(caller, callee)).await.map_err(io::Error::other)?;
        if chunk.is_empty() {
            return to.shutdown().await;
        }
        let written = to.write(chunk).await?;
        from.consume(written);
    }
}
