//! Captures a program's output. It is read continuously so that the program never blocks, and
//! discarded beyond a limit.

use std::io;

use tokio::net::unix::pipe;

/// A program that writes this multiple of the retained size is considered a runaway and killed,
/// because reading indefinitely would occupy a CPU. This is 64 MiB if 64 KiB are retained.
const OUTPUT_LIMIT_FACTOR: u64 = 1024;

/// Size of a read, a quarter of the default Linux pipe capacity.
const READ_BYTES: usize = 16 * 1024;

/// The interleaved stdout and stderr of a running program.
///
/// Invariant: the length of `retained` never exceeds `retained_bytes_max`.
pub(super) struct Output {
    reader: pipe::Receiver,
    /// The beginning of the output.
    retained: Vec<u8>,
    /// Maximum number of bytes to retain.
    retained_bytes_max: usize,
    /// Total number of bytes read.
    total_bytes: u64,
}

impl Output {
    pub(super) fn new(reader: pipe::Receiver, retained_bytes_max: usize) -> Self {
        Self { reader, retained: Vec::new(), retained_bytes_max, total_bytes: 0 }
    }

    /// Reads until the program exceeds the output limit, and returns that limit in bytes. Never
    /// returns if the program closes its output or a read fails, because only its exit matters
    /// then. Cancel safe.
    pub(super) async fn read_until_limit(&mut self) -> u64 {
        while self.reader.readable().await.is_ok() {
            match self.read() {
                Ok(0) => break,
                Ok(_) if self.total_bytes > self.limit_bytes() => return self.limit_bytes(),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => break,
            }
        }
        std::future::pending().await
    }

    /// Returns the beginning of the output as text. Call this after the program has exited.
    pub(super) fn into_text(mut self) -> String {
        // The last output may still be in the pipe. The size limit ends the loop if a leftover
        // process keeps writing.
        while self.retained.len() < self.retained_bytes_max
            && self.read().is_ok_and(|bytes| bytes > 0)
        {}
        String::from_utf8_lossy(&self.retained).into_owned()
    }

    fn read(&mut self) -> io::Result<usize> {
        let mut buffer = [0; READ_BYTES];
        let bytes = self.reader.try_read(&mut buffer)?;
        let remaining = self.retained_bytes_max - self.retained.len();
        self.retained.extend_from_slice(&buffer[..bytes.min(remaining)]);
        self.total_bytes += bytes as u64;
        Ok(bytes)
    }

    fn limit_bytes(&self) -> u64 {
        OUTPUT_LIMIT_FACTOR.saturating_mul(self.retained_bytes_max as u64)
    }
}
