//! Socket options of peer connections.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

use crate::peer::net::TcpStream;
use crate::sys;

/// Sent bytes that stay unacknowledged this long break the connection. A host that vanished sends no
/// reset; without this the kernel would retry for a quarter of an hour.
pub(crate) const UNREAD_MAX: Duration = Duration::from_secs(5);
/// The same for a snapshot. Under full load the thread that decodes it gets little of a processor, and begun anew it would get
/// no further.
pub(crate) const SNAPSHOT_UNREAD_MAX: Duration = Duration::from_secs(60);
/// The same for a connection on which nothing is sent.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Small frames leave at once, and a dead peer is noticed. So is one that is well, and reads nothing for `unread_max`: the kernel
/// does not tell them apart (tcp(7), `TCP_USER_TIMEOUT`).
pub(crate) fn prepare(stream: &TcpStream, unread_max: Duration) -> io::Result<()> {
    #[cfg(test)]
    let Some(stream) = stream.socket() else { return Ok(()) };
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    sys::set_unacknowledged_timeout(&socket, unread_max)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))
}
