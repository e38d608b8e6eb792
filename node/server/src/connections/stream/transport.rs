//! The transports of client connections.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// Transport of a client connection: plain TCP or TLS.
pub(crate) trait ClientStream: AsyncRead + AsyncWrite + Unpin {
    /// Returns the underlying socket.
    fn socket(&self) -> &TcpStream;
}

impl ClientStream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl ClientStream for TlsStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

/// Returns whether the socket is readable. Polls the kernel directly, because the runtime's
/// readiness state may be stale.
pub(super) fn is_readable(socket: &TcpStream) -> bool {
    let mut fds = [PollFd::new(socket, PollFlags::IN)];
    // If polling fails, assume that there is data.
    poll(&mut fds, Some(&Timespec::default())).map_or(true, |count| count > 0)
}
