//! Passes the output of a blocking writer to an async task.

use std::io::{self, Write};

use bytes::Bytes;
use tokio::sync::mpsc;

/// Maximum size of a chunk that a [`ChunkWriter`] sends.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of queued chunks before a [`ChunkWriter`] blocks.
const QUEUED_CHUNKS: usize = 2;

/// A writer that sends its input to an async task. Blocks while the queue is full, and fails once
/// the task has exited.
pub struct ChunkWriter(mpsc::Sender<Bytes>);

impl ChunkWriter {
    pub fn new() -> (Self, mpsc::Receiver<Bytes>) {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
        (Self(sender), receiver)
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0
            .blocking_send(Bytes::copy_from_slice(chunk))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
