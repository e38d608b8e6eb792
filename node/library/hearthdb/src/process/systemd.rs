//! Reports the node's state to its service manager, as sd_notify(3) specifies.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// A send blocks while the manager's queue is full, and must not hold up the node for ever.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends `state`, which has one `NAME=value` on each line, if a service manager expects it.
pub(super) fn notify(state: &str) {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET").filter(|it| !it.is_empty()) else {
        return;
    };
    if let Err(error) = send(&address, state) {
        tracing::warn!(%error, ?address, "failed to notify the service manager");
    }
}

fn send(address: &OsStr, state: &str) -> io::Result<()> {
    let address = match address.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => hearthdb_sys::abstract_socket_address(name)?,
        None => SocketAddr::from_pathname(address)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.connect_addr(&address)?;
    socket.send(format!("{state}\n").as_bytes()).map(drop)
}
