//! The standard error of a program, and its line in the node's log.
//!
//! The pipe is read continuously so that the program never blocks. Only both ends of the text are kept:
//! Java names the cause of a failure at the start, and Python at the end.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use hearthdb_monitoring::log_throttle::LineLimiter;
use tokio::net::unix::pipe;
use tracing::{info, warn};

use crate::local_program::error::LocalProgramError;

/// Number of bytes that are kept from the start and from the end.
const HEAD_BYTES: usize = 1024;
const TAIL_BYTES: usize = 3 * 1024;

/// A program that writes more is terminated, because reading indefinitely would occupy a CPU.
pub(super) const ERROR_OUTPUT_BYTES_MAX: usize = 64 << 20;

/// Size of a read, a quarter of the default Linux pipe capacity.
const READ_BYTES: usize = 16 * 1024;

/// The largest pipe that an unprivileged process can have on Linux.
const PIPE_BYTES_MAX: usize = 1 << 20;

/// The standard error of a running program.
pub(super) struct ErrorOutput {
    reader: pipe::Receiver,
    excerpt: Excerpt,
}

/// Both ends of a text.
#[derive(Default)]
struct Excerpt {
    head: Vec<u8>,
    tail: VecDeque<u8>,
    total_bytes: usize,
}

/// Logs error output. Runs that succeed have their own rate limit, so that they cannot hide a failure.
pub(super) struct ErrorLog {
    successes: LineLimiter,
    failures: LineLimiter,
}

impl ErrorOutput {
    pub(super) fn new(reader: pipe::Receiver) -> Self {
        Self { reader, excerpt: Excerpt::default() }
    }

    /// Reads until every process has closed the pipe. Cancel safe.
    ///
    /// # Errors
    /// Fails if the program has written more than [`ERROR_OUTPUT_BYTES_MAX`].
    pub(super) async fn read_to_end(&mut self) -> Result<(), LocalProgramError> {
        let Self { reader, excerpt } = self;
        while excerpt.total_bytes <= ERROR_OUTPUT_BYTES_MAX {
            reader.readable().await.map_err(LocalProgramError::ExitStatusLost)?;
            match reader.try_io(|| excerpt.read_from(reader)) {
                Ok(0) => return Ok(()),
                Ok(_) => tokio::task::coop::consume_budget().await,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(LocalProgramError::ExitStatusLost(error)),
            }
        }
        Err(LocalProgramError::ErrorOutputLimit { bytes_max: ERROR_OUTPUT_BYTES_MAX })
    }

    /// Returns the excerpt. Call this after the program has ended.
    pub(super) fn into_text(self) -> String {
        let Self { reader, mut excerpt } = self;
        // The runtime may not have noticed the last output yet. A leftover process could write forever.
        let end = excerpt.total_bytes + PIPE_BYTES_MAX;
        while excerpt.total_bytes < end && excerpt.read_from(&reader).is_ok_and(|bytes| bytes > 0) {
        }
        excerpt.into_text()
    }
}

impl Excerpt {
    fn read_from(&mut self, reader: &pipe::Receiver) -> io::Result<usize> {
        let mut buffer = [0; READ_BYTES];
        let bytes = rustix::io::read(reader, &mut buffer)?;
        self.push(&buffer[..bytes]);
        Ok(bytes)
    }

    fn push(&mut self, chunk: &[u8]) {
        let (head, tail) = chunk.split_at(chunk.len().min(HEAD_BYTES - self.head.len()));
        self.head.extend_from_slice(head);
        self.tail.extend(&tail[tail.len().saturating_sub(TAIL_BYTES)..]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        self.total_bytes += chunk.len();
    }

    fn into_text(self) -> String {
        let Self { head: mut bytes, tail, total_bytes } = self;
        let omitted_bytes = total_bytes - bytes.len() - tail.len();
        if omitted_bytes > 0 {
            bytes.extend(format!("[… {omitted_bytes} bytes omitted …]").bytes());
        }
        bytes.extend(tail);
        String::from_utf8_lossy(bytes.trim_ascii_end()).into_owned()
    }
}

impl ErrorLog {
    pub(super) fn new() -> Self {
        // A program may warn in every run, which must not displace the node's other lines.
        let period = Duration::from_secs(10);
        Self { successes: LineLimiter::new(10, period), failures: LineLimiter::new(100, period) }
    }

    /// Logs `stderr` unless it is empty. `ending` is the program's exit status, or why it has none.
    pub(super) fn log(
        &self,
        request_id: Option<&str>,
        ending: Result<u8, &LocalProgramError>,
        stderr: &str,
    ) {
        const MESSAGE: &str = "the local program wrote to standard error";
        if stderr.is_empty() {
            return;
        }
        let exit_status = ending.ok();
        let is_success = exit_status == Some(0);
        let limiter = if is_success { &self.successes } else { &self.failures };
        let Some(suppressed) = limiter.admit(Instant::now()) else { return };
        let suppressed = Some(suppressed).filter(|count| *count > 0);
        if is_success {
            info!(request_id, exit_status, suppressed, stderr, "{MESSAGE}");
        } else {
            let error = ending.err().map(tracing::field::display);
            warn!(request_id, exit_status, error, suppressed, stderr, "{MESSAGE}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_both_ends_whatever_the_size_of_the_writes() {
        let text: String = (0..2000).map(|number| format!("{number:04} ")).collect();
        for chunk_bytes in [1, 7, HEAD_BYTES, 5000, text.len()] {
            let excerpt = |text: &str| {
                let mut excerpt = Excerpt::default();
                text.as_bytes().chunks(chunk_bytes).for_each(|chunk| excerpt.push(chunk));
                excerpt.into_text()
            };
            assert_eq!(excerpt(&text[..4096]), text[..4096]);
            let tail = text[10_000 - TAIL_BYTES..].trim_end();
            let expected = format!("{}[… 5904 bytes omitted …]{tail}", &text[..HEAD_BYTES]);
            assert_eq!(excerpt(&text), expected);
        }
    }
}
