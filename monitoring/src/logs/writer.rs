//! The consumer of the log queue, which writes lines in batches and counts those that could not be
//! written.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A batch is written when it reaches this many bytes or the queue is empty. Large enough to keep
/// system calls rare under load.
const BATCH_BYTES_MAX: usize = 32 * 1024;

/// A log output, fed by the queue.
///
/// Invariants:
/// - Neither `write` nor `flush` returns an error or panics. The writer thread has no way to report
///   it, and `tracing-appender` would discard the error without counting it.
/// - Every line passed to `write` is either written or counted in `failed`. A partially written
///   batch counts in full and is not retried.
pub(super) struct BatchWriter<W: Write> {
    /// The destination: standard output or the rolling file.
    inner: W,
    /// The value of the `output` label, also used in the message to standard error.
    name: &'static str,
    /// Complete lines waiting for the next flush.
    batch: Vec<u8>,
    /// Number of lines in `batch`.
    batch_lines: u64,
    /// Number of lines that could not be written to `inner`. Shared with the metric.
    failed: Arc<AtomicU64>,
    /// Whether the last flush failed. The message is printed once per run of failures.
    failing: bool,
}

impl<W: Write> BatchWriter<W> {
    pub(super) fn new(inner: W, name: &'static str, failed: Arc<AtomicU64>) -> Self {
        Self { inner, name, batch: Vec::new(), batch_lines: 0, failed, failing: false }
    }

    fn write_batch(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        let result = self.inner.write_all(&self.batch).and_then(|()| self.inner.flush());
        if let Err(error) = &result {
            self.failed.fetch_add(self.batch_lines, Ordering::Relaxed);
            if !self.failing {
                // Avoid `eprintln!`, which panics if standard error is closed too.
                let _ = writeln!(
                    io::stderr(),
                    "dropping log lines because writing to {} failed: {error}",
                    self.name
                );
            }
        }
        self.failing = result.is_err();
        self.batch.clear();
        self.batch_lines = 0;
    }
}

impl<W: Write> Write for BatchWriter<W> {
    /// Accepts one complete line.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        debug_assert!(line.ends_with(b"\n"), "each call must write exactly one line");
        self.batch.extend_from_slice(line);
        self.batch_lines += 1;
        if self.batch.len() >= BATCH_BYTES_MAX {
            self.write_batch();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_batch();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer whose next `failures_left` writes fail.
    struct FlakyWriter {
        failures_left: u32,
        written: Vec<u8>,
    }

    impl Write for FlakyWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.failures_left > 0 {
                self.failures_left -= 1;
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            self.written.extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn counts_failed_lines_and_writes_later_ones() {
        let failed = Arc::new(AtomicU64::new(0));
        let flaky = FlakyWriter { failures_left: 1, written: Vec::new() };
        let mut output = BatchWriter::new(flaky, "test", failed.clone());
        output.write_all(b"one\n").unwrap();
        output.write_all(b"two\n").unwrap();
        output.flush().unwrap();
        assert_eq!(failed.load(Ordering::Relaxed), 2);
        output.write_all(b"three\n").unwrap();
        output.flush().unwrap();
        assert_eq!(failed.load(Ordering::Relaxed), 2);
        assert_eq!(output.inner.written, b"three\n");
    }

    #[test]
    fn writes_large_batch_without_flush() {
        let mut output = BatchWriter::new(Vec::new(), "test", Arc::default());
        for _ in 0..=BATCH_BYTES_MAX / 8 {
            output.write_all(b"1234567\n").unwrap();
        }
        assert!(output.inner.len() >= BATCH_BYTES_MAX);
    }
}
