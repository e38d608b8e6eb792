//! Input that is read before the HTTP implementation requests it.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};

/// Size of one read. The headers of most requests fit, which avoids a second read.
const READ_BYTES: usize = 4 * 1024;

/// Bytes, and possibly the end of the stream, that the next reads must return.
#[derive(Default)]
pub(super) struct ReadAhead {
    bytes: Bytes,
    is_eof: bool,
}

impl ReadAhead {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Reads once from `stream`, and returns the number of new bytes, which is 0 at its end.
    pub(super) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<usize>> {
        let mut storage = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut storage);
        ready!(Pin::new(stream).poll_read(cx, &mut buffer))?;
        self.is_eof = buffer.filled().is_empty();
        self.bytes = [&self.bytes, buffer.filled()].concat().into();
        Poll::Ready(Ok(buffer.filled().len()))
    }

    /// Returns the input that was read ahead, and then that of `stream`.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes.is_empty() && !self.is_eof {
            return Pin::new(stream).poll_read(cx, buffer);
        }
        let length = self.bytes.len().min(buffer.remaining());
        buffer.put_slice(&self.bytes.split_to(length));
        Poll::Ready(Ok(()))
    }
}
