//! Framing for peer connections. A frame consists of a `u32` length (big-endian, counting the bytes
//! that follow), a `u64` request ID (little-endian), and a record that starts with its format byte.
//! A frame without a record is a keepalive.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hearthdb_io::codec::{self, RECORD_BYTES_MAX};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep};

const LEN_BYTES: usize = 4;
const ID_BYTES: usize = 8;

/// Maximum number of bytes read and buffered before the handshake is accepted.
pub(crate) const HANDSHAKE_BYTES_MAX: usize = 4096;
/// Maximum frame size after the length prefix: one record plus overhead.
pub(crate) const FRAME_BYTES_MAX: usize = 32 * 1024 * 1024 + 64;
const _: () = assert!(FRAME_BYTES_MAX as u64 == RECORD_BYTES_MAX + 64);
/// Size of the read buffer after the handshake is accepted.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Interval at which idle peers send keepalive frames.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// A connection that receives nothing for this long is closed, because the peer is either paused or
/// has disappeared without closing the connection.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The keepalive frame, which has no record.
pub(crate) const KEEPALIVE: Bytes = Bytes::from_static(&[0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0]);

/// Returns an interval that ticks whenever [`KEEPALIVE`] should be sent.
pub(crate) fn keepalive_interval() -> Interval {
    let mut interval =
        tokio::time::interval_at(Instant::now() + KEEPALIVE_INTERVAL, KEEPALIVE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// Encodes `record` as a complete frame.
///
/// # Errors
/// Returns `InvalidData` if the record is longer than [`RECORD_BYTES_MAX`].
pub(crate) fn encode<T: Serialize>(
    record_name: &'static str,
    id: u64,
    record: &T,
) -> io::Result<Bytes> {
    let mut header = [0; LEN_BYTES + ID_BYTES];
    header[LEN_BYTES..].copy_from_slice(&id.to_le_bytes());
    let mut frame = codec::encode_with_prefix(&header, record_name, record)?;
    let len = u32::try_from(frame.len() - LEN_BYTES).map_err(io::Error::other)?;
    frame[..LEN_BYTES].copy_from_slice(&len.to_be_bytes());
    Ok(frame.into())
}

/// A received frame.
#[derive(Debug)]
pub(crate) struct Frame {
    /// Request ID, chosen by the caller and echoed in the response.
    pub(crate) id: u64,
    /// The record, including its format byte.
    pub(crate) body: Bytes,
}

/// A protocol other than the peer protocol, detected on a peer connection. Read as a frame length,
/// its first bytes are far out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ForeignProtocol {
    #[error(
        "received an HTTP response: this address is an http_listen port. Use the node's \
         peer_listen port"
    )]
    HttpResponse,
    #[error(
        "received an HTTP request on the peer_listen port. Send HTTP requests to the http_listen \
         port"
    )]
    HttpRequest,
    #[error(
        "the remote end uses TLS. Either it is an HTTPS port, or this node is missing the \
         cluster's security.peer_secret or a certificate"
    )]
    Tls,
}

impl ForeignProtocol {
    fn detect(prefix: [u8; LEN_BYTES]) -> Option<Self> {
        match &prefix {
            b"HTTP" => Some(Self::HttpResponse),
            b"GET " | b"HEAD" | b"POST" | b"PUT " | b"DELE" | b"OPTI" | b"PATC" | b"CONN"
            | b"TRAC" | b"PRI " => Some(Self::HttpRequest),
            [0x15 | 0x16, 3, ..] => Some(Self::Tls),
            _ => None,
        }
    }
}

/// Reads frames from one side of a connection.
pub(crate) struct FrameReader<R> {
    input: R,
    buffer: BytesMut,
    frame_bytes_max: usize,
    read_timeout: Option<ReadTimeout>,
}

/// State of a connection's read timeout.
struct ReadTimeout {
    limit: Duration,
    last_read: Instant,
    /// Reset only when it fires, so that reads need no timer update.
    timer: Pin<Box<Sleep>>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader for the handshake, which accepts at most [`HANDSHAKE_BYTES_MAX`] bytes per
    /// frame.
    pub(crate) fn new(input: R) -> Self {
        let buffer = BytesMut::with_capacity(HANDSHAKE_BYTES_MAX);
        Self { input, buffer, frame_bytes_max: HANDSHAKE_BYTES_MAX - LEN_BYTES, read_timeout: None }
    }

    /// Raises the frame size limit to `frame_bytes_max` after the handshake.
    pub(crate) fn set_frame_limit(&mut self, frame_bytes_max: usize) {
        self.frame_bytes_max = frame_bytes_max;
        // Allocate a new buffer instead of growing the old one, because `BytesMut` reallocates at
        // its original capacity.
        let mut buffer = BytesMut::with_capacity(READ_BUFFER_BYTES);
        buffer.extend_from_slice(&self.buffer);
        self.buffer = buffer;
    }

    /// Makes subsequent reads fail if no data arrives for `limit`.
    pub(crate) fn set_read_timeout(&mut self, limit: Duration) {
        let last_read = Instant::now();
        self.read_timeout = Some(ReadTimeout {
            limit,
            last_read,
            timer: Box::pin(tokio::time::sleep_until(last_read + limit)),
        });
    }

    /// Returns the next frame that has a record, or `None` if the peer closed the connection
    /// between frames.
    ///
    /// This method is cancel safe: partially read data stays in the buffer.
    ///
    /// # Errors
    /// Returns `InvalidData` for an invalid length, `UnexpectedEof` if the connection closes
    /// mid-frame, `TimedOut` if the read timeout expires, or any connection error.
    pub(crate) async fn next_frame(&mut self) -> io::Result<Option<Frame>> {
        loop {
            while let Some(frame) = self.take_frame()? {
                if !frame.body.is_empty() {
                    return Ok(Some(frame));
                }
            }
            if self.read().await? == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "connection closed in the middle of a frame",
                    ))
                };
            }
        }
    }

    async fn read(&mut self) -> io::Result<usize> {
        let Some(timeout) = &mut self.read_timeout else {
            return self.input.read_buf(&mut self.buffer).await;
        };
        loop {
            tokio::select! {
                // Prefer data that has already arrived, even if this task is polled after the
                // timeout.
                biased;
                read = self.input.read_buf(&mut self.buffer) => {
                    timeout.last_read = Instant::now();
                    return read;
                }
                () = timeout.timer.as_mut() => {
                    if timeout.last_read.elapsed() >= timeout.limit {
                        let message = format!("no data received for {:?}", timeout.limit);
                        return Err(io::Error::new(io::ErrorKind::TimedOut, message));
                    }
                    timeout.timer.as_mut().reset(timeout.last_read + timeout.limit);
                }
            }
        }
    }

    fn take_frame(&mut self) -> io::Result<Option<Frame>> {
        let Some(header) = self.buffer.first_chunk::<LEN_BYTES>() else {
            return Ok(None);
        };
        let len = u32::from_be_bytes(*header) as usize;
        if !(ID_BYTES..=self.frame_bytes_max).contains(&len) {
            return Err(match ForeignProtocol::detect(*header) {
                Some(foreign) => io::Error::new(io::ErrorKind::InvalidData, foreign),
                None => io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("invalid frame length: {len} bytes"),
                ),
            });
        }
        if self.buffer.len() < LEN_BYTES + len {
            // The length is within bounds, so this reserves a bounded amount.
            self.buffer.reserve(LEN_BYTES + len - self.buffer.len());
            return Ok(None);
        }
        self.buffer.advance(LEN_BYTES);
        let mut frame = self.buffer.split_to(len);
        let id = frame.get_u64_le();
        Ok(Some(Frame { id, body: frame.freeze() }))
    }
}

/// Coalesces queued frames into one buffer so that they are written with a single system call.
pub(crate) fn coalesce_frames(
    first: Bytes,
    queue: &mut tokio::sync::mpsc::Receiver<Bytes>,
    out: &mut BytesMut,
) {
    const COALESCE_BYTES_MAX: usize = 256 * 1024;
    out.put(first);
    while out.len() < COALESCE_BYTES_MAX {
        let Ok(frame) = queue.try_recv() else { break };
        out.put(frame);
    }
}

/// Returns whether a connection failed because the peer closed it, and not because it fell silent.
pub(crate) fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
}

/// Builds an `InvalidData` error for unexpected data from a peer.
pub(crate) fn invalid_data(
    message: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn reassembles_frames_from_any_read_size() {
        let frames: Vec<Bytes> = (0..5usize)
            .map(|id| encode("test", id as u64, &vec![7u8; id * 3000]).unwrap())
            .collect();
        let stream = frames.concat();
        for step in [1, 7, 4096, stream.len()] {
            // The pipe holds at most `step` bytes, which limits each read.
            let (mut sender, receiver) = tokio::io::duplex(step);
            let stream = stream.clone();
            tokio::spawn(async move { sender.write_all(&stream).await });
            let mut reader = FrameReader::new(receiver);
            reader.set_frame_limit(FRAME_BYTES_MAX);
            for id in 0..5usize {
                let frame = reader.next_frame().await.unwrap().unwrap();
                assert_eq!(frame.id, id as u64);
                assert_eq!(codec::decode::<Vec<u8>>("test", &frame.body).unwrap().len(), id * 3000);
            }
            assert!(reader.next_frame().await.unwrap().is_none());
        }
    }

    #[tokio::test]
    async fn times_out_silent_peer() {
        const TIMEOUT: Duration = Duration::from_millis(50);
        let (mut sender, receiver) = tokio::io::duplex(1024);
        let mut reader = FrameReader::new(receiver);
        reader.set_read_timeout(TIMEOUT);
        let started = Instant::now();
        for bytes in [KEEPALIVE, KEEPALIVE, encode("test", 5, &1u64).unwrap(), KEEPALIVE] {
            sender.write_all(&bytes).await.unwrap();
        }
        assert_eq!(reader.next_frame().await.unwrap().unwrap().id, 5);
        assert_eq!(reader.next_frame().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(started.elapsed() >= TIMEOUT);
    }

    #[tokio::test]
    async fn rejects_large_frame_before_handshake() {
        let long = encode("test", 1, &vec![7u8; HANDSHAKE_BYTES_MAX]).unwrap();
        let mut reader = FrameReader::new(&long[..]);
        assert!(
            reader
                .next_frame()
                .await
                .unwrap_err()
                .to_string()
                .starts_with("invalid frame length: 4")
        );
        assert!(reader.buffer.capacity() <= HANDSHAKE_BYTES_MAX);
    }

    #[tokio::test]
    async fn rejects_malformed_frames() {
        let truncated = &encode("test", 1, &5u64).unwrap()[..10];
        let cases: [(&[u8], &str); 5] = [
            (b"HTTP/1.1 400 Bad Request", &ForeignProtocol::HttpResponse.to_string()),
            (b"GET /readyz HTTP/1.1", &ForeignProtocol::HttpRequest.to_string()),
            (&[0, 0, 0, 1, 0], "invalid frame length: 1 bytes"),
            (&[0xff, 0xff, 0xff, 0xff, 0], "invalid frame length: 4294967295 bytes"),
            (truncated, "connection closed in the middle of a frame"),
        ];
        for (bytes, message) in cases {
            let error = FrameReader::new(bytes).next_frame().await.unwrap_err();
            assert_eq!(error.to_string(), message);
        }
    }
}
