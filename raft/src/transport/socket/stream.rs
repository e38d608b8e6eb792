//! The read and write halves of a peer connection, in plaintext or over TLS.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf};
use tokio_rustls::TlsStream;

use crate::transport::socket::tcp::{OwnedReadHalf, OwnedWriteHalf, TcpStream};

/// The read half of a peer connection.
#[derive(Debug)]
pub(crate) enum PeerReader {
    Plain(OwnedReadHalf),
    Tls(ReadHalf<TlsStream<TcpStream>>),
}

/// The write half of a peer connection.
#[derive(Debug)]
pub(crate) struct PeerWriter {
    /// The remote address.
    pub(crate) peer_address: SocketAddr,
    half: WriterKind,
}

#[derive(Debug)]
enum WriterKind {
    Plain(OwnedWriteHalf),
    Tls(WriteHalf<TlsStream<TcpStream>>),
}

/// Splits a plaintext connection.
///
/// # Errors
/// Fails if the connection is already closed.
pub(crate) fn split_plaintext(stream: TcpStream) -> io::Result<(PeerReader, PeerWriter)> {
    let address = stream.peer_addr()?;
    let (input, output) = stream.into_split();
    Ok((
        PeerReader::Plain(input),
        PeerWriter { peer_address: address, half: WriterKind::Plain(output) },
    ))
}

/// Splits a TLS connection whose handshake has completed.
///
/// # Errors
/// Same as [`split_plaintext`].
pub(crate) fn split_tls(stream: TlsStream<TcpStream>) -> io::Result<(PeerReader, PeerWriter)> {
    let address = stream.get_ref().0.peer_addr()?;
    let (input, output) = tokio::io::split(stream);
    Ok((
        PeerReader::Tls(input),
        PeerWriter { peer_address: address, half: WriterKind::Tls(output) },
    ))
}

impl AsyncRead for PeerReader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_read(cx, buffer),
            Self::Tls(half) => match ready!(Pin::new(half).poll_read(cx, buffer)) {
                // A killed process sends no TLS `close_notify`. The framing detects truncated data.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
                read => Poll::Ready(read),
            },
        }
    }
}

impl PeerWriter {
    /// Writes all of `bytes` to the socket. Not cancel safe: the connection is unusable after a
    /// partial write.
    ///
    /// # Errors
    /// Returns any connection error.
    pub(crate) async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.half {
            WriterKind::Plain(half) => half.write_all(bytes).await,
            WriterKind::Tls(half) => {
                half.write_all(bytes).await?;
                // The TLS layer buffers data that the kernel did not accept immediately.
                half.flush().await
            }
        }
    }
}
