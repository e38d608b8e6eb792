//! Listen addresses that stay reserved while their node is down.
//!
//! The kernel may hand an ephemeral port to any other socket as soon as a node is killed. Ports
//! therefore come from below the ephemeral range, in sequence. On Linux, each test process also has
//! its own loopback address, derived from its process ID.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail};
use tokio::net::TcpSocket;

use crate::sys;

/// Ephemeral ports start at 32768 on Linux and at 49152 on macOS.
const PORTS: Range<u32> = 10_000..32_768;

/// Returns the loopback address on which this process's nodes listen.
pub fn process_loopback() -> IpAddr {
    sys::loopback().into()
}

/// Returns a free TCP address on [`process_loopback`]. A port is reused only after all others.
///
/// # Errors
/// No port can be bound.
pub fn free_address() -> Result<SocketAddr> {
    static ISSUED: AtomicU32 = AtomicU32::new(0);
    // Processes that share a loopback address start at different ports.
    let start = std::process::id().wrapping_mul(997);
    for _ in PORTS {
        let offset =
            start.wrapping_add(ISSUED.fetch_add(1, Ordering::Relaxed)) % (PORTS.end - PORTS.start);
        let address = SocketAddr::new(process_loopback(), u16::try_from(PORTS.start + offset)?);
        // The probe socket never listens, because a child forked by another thread would keep a
        // copy of it open until the child calls exec.
        let probe = TcpSocket::new_v4()?;
        probe.set_reuseaddr(true)?;
        match probe.bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            result => {
                return result.map(|()| address).with_context(|| format!("bind {address}"));
            }
        }
    }
    bail!("all ports in {PORTS:?} on {} are in use", process_loopback())
}

/// Listens on a [`free_address`].
///
/// # Errors
/// No port can be bound.
pub fn listener() -> Result<TcpListener> {
    let address = free_address()?;
    TcpListener::bind(address).with_context(|| format!("listen on {address}"))
}
