//! Socket options of peer connections.

use std::io;
use std::time::Duration;

use hearthdb_io::sys;
use socket2::{SockRef, TcpKeepalive};

use crate::transport::socket::tcp::TcpStream;

/// Time after which unacknowledged data closes the connection. A host that has disappeared sends no
/// reset, so the kernel would otherwise retry for 15 minutes.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Send timeout for snapshot connections. It is longer because a heavily loaded peer stores the
/// snapshot slowly, and restarting the transfer would not help.
pub(crate) const SNAPSHOT_SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// TCP keepalive time and interval, which detect a dead peer on an idle connection.
const TCP_KEEPALIVE: Duration = Duration::from_secs(5);

/// Disables Nagle's algorithm and enables dead peer detection. A healthy peer that reads nothing
/// for `send_timeout` is also disconnected, because the kernel cannot distinguish it from a dead
/// one (tcp(7), `TCP_USER_TIMEOUT`).
pub(crate) fn configure_socket(stream: &TcpStream, send_timeout: Duration) -> io::Result<()> {
    #[cfg(all(test, feature = "simulation"))]
    let Some(stream) = stream.socket() else {
        return Ok(());
    };
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    sys::set_unacknowledged_timeout(&socket, send_timeout)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE),
    )
}
