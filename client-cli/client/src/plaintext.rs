//! A plaintext connection that detects when the server expects TLS.
//!
//! A TLS server treats a plaintext request as a malformed handshake and responds with an alert.
//! Without this check, the invalid HTTP response would be indistinguishable from that of a faulty
//! proxy, which may have forwarded a write.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf};
use tokio::net::TcpStream;

/// First byte of a TLS alert record. An HTTP response starts with `H`.
const TLS_ALERT: u8 = 0x15;

/// A reader that fails if the first byte received starts a TLS alert.
struct PlaintextReader {
    stream: ReadHalf<TcpStream>,
    /// Whether any data has been received. Only the first byte is inspected.
    has_received: bool,
}

/// Error indicating that the server expects TLS and did not process the request.
#[derive(Debug, thiserror::Error)]
#[error("the server expects TLS")]
struct TlsExpectedError;

/// Wraps `stream`, so that reading fails if the server expects TLS.
pub(crate) fn detect_tls(stream: TcpStream) -> impl AsyncRead + AsyncWrite + Send + Unpin {
    let (stream, writer) = tokio::io::split(stream);
    tokio::io::join(PlaintextReader { stream, has_received: false }, writer)
}

/// Returns whether the connection failed because the server expects TLS.
pub(crate) fn is_tls_expected(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<TlsExpectedError>())
}

impl AsyncRead for PlaintextReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if !self.has_received
            && let Some(first) = buffer.filled().get(before)
        {
            if *first == TLS_ALERT {
                return Poll::Ready(Err(io::Error::other(TlsExpectedError)));
            }
            self.has_received = true;
        }
        Poll::Ready(Ok(()))
    }
}
