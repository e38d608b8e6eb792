//! Combines the frames that the streams of an HTTP/2 connection send at about the same time.
//!
//! h2 0.4 writes and flushes each DATA frame of 256 bytes or more separately. An event for many
//! watches then costs one system call per watch, and a gRPC response needs a second one for its
//! trailers. Here a flush only wakes the connection, which lets the streams that are ready run
//! first. The data is written when it next polls for input, which h2 does every time it runs.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A write waits while this much output is buffered.
const OUTPUT_BYTES_MAX: usize = 128 * 1024;

/// The stream of an HTTP/2 connection. A flush takes effect at the next read or at shutdown.
pub(super) struct WriteBatcher<S> {
    stream: S,
    is_enabled: bool,
    output: BytesMut,
    is_flush_due: bool,
}

impl<S: AsyncWrite + Unpin> WriteBatcher<S> {
    pub(super) fn new(stream: S, is_enabled: bool) -> Self {
        Self { stream, is_enabled, output: BytesMut::new(), is_flush_due: false }
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
        }
        // An idle connection keeps no buffer.
        self.output = BytesMut::new();
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.is_flush_due = false;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WriteBatcher<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_flush_due {
            // If the socket is full, the task is woken later. Reading continues meanwhile.
            let _: Poll<()> = self.poll_drain(cx)?;
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteBatcher<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.is_enabled {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        }
        if self.output.len() >= OUTPUT_BYTES_MAX {
            ready!(self.poll_drain(cx))?;
        }
        // h2 writes at most one frame and its own buffer at a time.
        let bytes = parts.iter().map(|part| part.len()).sum();
        // Growing in steps would copy a bulk response several times.
        let ahead = if bytes > 8 * 1024 { OUTPUT_BYTES_MAX } else { 256 };
        if self.output.len() + bytes > self.output.capacity() {
            self.output.reserve(bytes + ahead);
        }
        for part in parts {
            self.output.extend_from_slice(part);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_enabled {
            return Pin::new(&mut self.stream).poll_flush(cx);
        }
        if !self.output.is_empty() && !self.is_flush_due {
            self.is_flush_due = true;
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_enabled {
            ready!(self.poll_drain(cx))?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn writes_at_the_next_read_when_full_and_at_shutdown() {
        let (server, mut client) = tokio::io::duplex(1000);
        let (mut server, mut received) = (WriteBatcher::new(server, true), [0; 10]);
        for frame in [b"a", b"b"] {
            server.write_all(frame).await.unwrap();
            server.flush().await.unwrap();
        }
        assert!(client.read(&mut received).now_or_never().is_none());
        assert!(server.read_u8().now_or_never().is_none());
        assert_eq!(client.read(&mut received).await.unwrap(), 2);

        server.write_all(&[7; OUTPUT_BYTES_MAX]).await.unwrap();
        assert!(server.write(b"c").now_or_never().is_none());
        let mut rest = Vec::new();
        tokio::try_join!(server.shutdown(), client.read_to_end(&mut rest)).unwrap();
        assert!(rest == [7; OUTPUT_BYTES_MAX]);
    }
}
