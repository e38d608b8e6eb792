//! Opens listening sockets.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::net::{TcpListener, TcpSocket};

/// Maximum time to retry binding an address that is in use. A node that is killed while spawning a
/// local program leaves a child that holds the node's sockets until it calls exec, and a supervisor
/// may restart the node before that.
const BIND_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Length of the accept queue. A client that finds it full does not retry for one second. The
/// kernel caps it at `net.core.somaxconn` (4,096).
const LISTEN_BACKLOG: u32 = 4096;

/// Listens on `address`, which is the value of `setting`. See [`reserve`].
pub async fn bind(setting: &str, address: &str) -> anyhow::Result<TcpListener> {
    listen(reserve(setting, address).await?).with_context(|| format!("{setting} {address}"))
}

/// Listens on a socket from [`reserve`], which refuses connections until then.
pub fn listen(socket: TcpSocket) -> io::Result<TcpListener> {
    socket.listen(LISTEN_BACKLOG)
}

/// Binds `address`, which is the value of `setting`. Retries for [`BIND_RETRY_TIMEOUT`] while the
/// address is in use.
pub async fn reserve(setting: &str, address: &str) -> anyhow::Result<TcpSocket> {
    let deadline = Instant::now() + BIND_RETRY_TIMEOUT;
    let mut has_logged = false;
    loop {
        match bind_first(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::info!(
                        setting,
                        address,
                        "the address is in use; retrying for up to {BIND_RETRY_TIMEOUT:?}"
                    );
                }
                tokio::time::sleep(BIND_RETRY_INTERVAL).await;
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                let message = format!(
                    "{setting} {address}: {error}. Stop the process that uses it, or change {setting}"
                );
                return Err(error).context(message);
            }
            bound => return bound.with_context(|| format!("{setting} {address}")),
        }
    }
}

/// Resolves `address` and binds the first result that is available.
async fn bind_first(address: &str) -> io::Result<TcpSocket> {
    let mut result = Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        "the host name does not resolve to any address",
    ));
    for address in tokio::net::lookup_host(address).await? {
        result = bind_to(address);
        if result.is_ok() {
            break;
        }
    }
    result
}

fn bind_to(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Like the standard library, allow a quickly restarted node to rebind its previous address.
    socket.set_reuseaddr(true)?;
    socket.bind(address).map(|()| socket)
}
