//! Lingering close (RFC 9112, section 9.6). Closing a socket that has unread input resets the
//! connection, and the client may then lose the response.

use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Sleep;

use crate::connections::body::{LINGER_BYTES_MAX, LINGER_TIMEOUT};

/// Size of the buffer for draining unwanted input.
const SCRATCH_BYTES: usize = 8 * 1024;

/// Discards the input of a connection whose write side has been shut down.
pub(super) struct Linger {
    drained_bytes: usize,
    timer: Pin<Box<Sleep>>,
}

impl Linger {
    pub(super) fn start() -> Self {
        Self { drained_bytes: 0, timer: Box::pin(tokio::time::sleep(LINGER_TIMEOUT)) }
    }

    /// Reads until the stream ends or fails, or the size or time limit is reached.
    pub(super) fn poll_drain(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Poll<()> {
        let mut scratch = [0; SCRATCH_BYTES];
        while self.drained_bytes < LINGER_BYTES_MAX {
            let mut buffer = ReadBuf::new(&mut scratch);
            match Pin::new(&mut *stream).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    self.drained_bytes += buffer.filled().len();
                }
                Poll::Ready(_) => break,
                Poll::Pending => return self.timer.as_mut().poll(cx),
            }
        }
        Poll::Ready(())
    }
}
