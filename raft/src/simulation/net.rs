//! TCP types that use either the real network or, inside a simulation, the simulated one.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net as real;
use turmoil::{Sim, net as simulated};

/// The first port that turmoil assigns to the calling end of a connection.
pub(super) const EPHEMERAL_PORT_MIN: u16 = 10_000;

thread_local! {
    /// The pairs of caller and callee whose connections are blocked.
    static BLOCKED: RefCell<BTreeSet<(IpAddr, IpAddr)>> = RefCell::default();
}

/// Blocks or unblocks the connections that `from` opens to `to`, as a firewall does. New ones hang,
/// and existing ones fail at the caller's next write. Those that `to` opens are unaffected.
pub(super) fn set_blocked(sim: &Sim<'_>, from: &str, to: &str, is_blocked: bool) {
    let pair = (sim.lookup(from), sim.lookup(to));
    BLOCKED.with_borrow_mut(|all| if is_blocked { all.insert(pair) } else { all.remove(&pair) });
}

/// Sets the round-trip time between two nodes.
pub(super) fn set_round_trip(sim: &Sim<'_>, a: &str, b: &str, round_trip: Duration) {
    sim.set_link_latency(a, b, round_trip / 2);
}

fn is_blocked(local: SocketAddr, peer: SocketAddr) -> bool {
    local.port() >= EPHEMERAL_PORT_MIN
        && BLOCKED.with_borrow(|all| all.contains(&(local.ip(), peer.ip())))
}

pub enum TcpListener {
    Real(real::TcpListener),
    Simulated(simulated::TcpListener),
}

#[derive(Debug)]
pub enum TcpStream {
    Real(real::TcpStream),
    Simulated(simulated::TcpStream),
}

#[derive(Debug)]
pub enum OwnedReadHalf {
    Real(real::tcp::OwnedReadHalf),
    Simulated(simulated::tcp::OwnedReadHalf),
}

#[derive(Debug)]
pub enum OwnedWriteHalf {
    Real(real::tcp::OwnedWriteHalf),
    Simulated(simulated::tcp::OwnedWriteHalf),
}

impl TcpListener {
    pub async fn bind(address: &str) -> io::Result<Self> {
        if turmoil::in_simulation() {
            simulated::TcpListener::bind(address).await.map(Self::Simulated)
        } else {
            real::TcpListener::bind(address).await.map(Self::Real)
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(listener) => listener.local_addr(),
            Self::Simulated(listener) => listener.local_addr(),
        }
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Real(listener) => {
                listener.accept().await.map(|(stream, from)| (TcpStream::Real(stream), from))
            }
            Self::Simulated(listener) => {
                listener.accept().await.map(|(stream, from)| (TcpStream::Simulated(stream), from))
            }
        }
    }
}

impl TcpStream {
    pub async fn connect<A: real::ToSocketAddrs + turmoil::ToSocketAddrs>(
        address: A,
    ) -> io::Result<Self> {
        if turmoil::in_simulation() {
            let stream = simulated::TcpStream::connect(address).await?;
            if is_blocked(stream.local_addr()?, stream.peer_addr()?) {
                return std::future::pending().await;
            }
            Ok(Self::Simulated(stream))
        } else {
            real::TcpStream::connect(address).await.map(Self::Real)
        }
    }

    /// Returns the real socket, if any, so that its options can be set.
    pub fn socket(&self) -> Option<&real::TcpStream> {
        match self {
            Self::Real(stream) => Some(stream),
            Self::Simulated(_) => None,
        }
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(stream) => stream.peer_addr(),
            Self::Simulated(stream) => stream.peer_addr(),
        }
    }

    pub async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Real(stream) => stream.peek(buffer).await,
            Self::Simulated(stream) => stream.peek(buffer).await,
        }
    }

    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        match self {
            Self::Real(stream) => {
                let (read, write) = stream.into_split();
                (OwnedReadHalf::Real(read), OwnedWriteHalf::Real(write))
            }
            Self::Simulated(stream) => {
                let (read, write) = stream.into_split();
                (OwnedReadHalf::Simulated(read), OwnedWriteHalf::Simulated(write))
            }
        }
    }
}

/// Implements an I/O trait by delegating to the real or the simulated variant.
macro_rules! either {
    (AsyncRead for $type:ty) => {
        impl AsyncRead for $type {
            fn poll_read(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Real(half) => Pin::new(half).poll_read(cx, buffer),
                    Self::Simulated(half) => Pin::new(half).poll_read(cx, buffer),
                }
            }
        }
    };
    (AsyncWrite for $type:ty) => {
        impl AsyncWrite for $type {
            fn poll_write(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    Self::Real(half) => Pin::new(half).poll_write(cx, bytes),
                    Self::Simulated(half) if is_blocked(half.local_addr()?, half.peer_addr()?) => {
                        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
                    }
                    Self::Simulated(half) => Pin::new(half).poll_write(cx, bytes),
                }
            }

            fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Real(half) => Pin::new(half).poll_flush(cx),
                    Self::Simulated(half) => Pin::new(half).poll_flush(cx),
                }
            }

            fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Real(half) => Pin::new(half).poll_shutdown(cx),
                    Self::Simulated(half) => Pin::new(half).poll_shutdown(cx),
                }
            }
        }
    };
}

either!(AsyncRead for TcpStream);
either!(AsyncWrite for TcpStream);
either!(AsyncRead for OwnedReadHalf);
either!(AsyncWrite for OwnedWriteHalf);
