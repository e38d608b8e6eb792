//! Merges the output of all nodes into one stream, line by line.
//!
//! Tasks read each node's streams and queue complete, prefixed lines, which one thread writes. A
//! dedicated thread is used because a terminal can block (Ctrl-S) while the supervisor must still
//! handle signals. The queue and then the nodes' pipes fill up in that case, so memory stays
//! bounded. If the reader exits (`dev | head`), printing stops but the cluster keeps
//! running.

use std::io::{self, Write};
use std::time::Duration;

use console::Style;
use hearthdb_api::text::colours::node_style;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, BufReader};
use tokio::sync::{mpsc, oneshot};

/// Maximum printed length of a line, in bytes. The remainder is replaced by its length.
const LINE_BYTES_MAX: usize = 8 * 1024;
/// Maximum number of lines queued for the writer.
const QUEUE_LINES_MAX: usize = 1024;
/// Maximum time to wait for the last lines at shutdown.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// The merged output stream.
pub(super) struct MergedOutput {
    lines: mpsc::Sender<Vec<u8>>,
    written: oneshot::Receiver<()>,
    coloured: bool,
}

/// A handle for printing the lines of one node or of the supervisor.
#[derive(Clone)]
pub(super) struct LineSender {
    lines: mpsc::Sender<Vec<u8>>,
    /// The prefix of each line, including colour codes.
    prefix: String,
}

impl MergedOutput {
    /// Writes to stdout, in colour if it is a terminal and `NO_COLOR` is not set.
    pub(super) fn to_stdout() -> Self {
        Self::start(io::stdout(), console::colors_enabled())
    }

    /// Writes to `sink` from a dedicated thread.
    pub(super) fn start(mut sink: impl Write + Send + 'static, coloured: bool) -> Self {
        let (lines, mut queue) = mpsc::channel::<Vec<u8>>(QUEUE_LINES_MAX);
        let (done, written) = oneshot::channel();
        std::thread::spawn(move || {
            let mut broken = false;
            while let Some(line) = queue.blocking_recv() {
                // Write each line in one call, and flush when the queue is empty.
                broken = broken || sink.write_all(&line).is_err();
                broken = broken || queue.is_empty() && sink.flush().is_err();
            }
            // The supervisor may have stopped waiting.
            let _ = done.send(());
        });
        Self { lines, written, coloured }
    }

    /// Returns a sender whose lines are prefixed with `name`. `index` is `None` for the supervisor.
    pub(super) fn line_sender(&self, name: &str, index: Option<u16>) -> LineSender {
        let style = index.map_or(Style::new().bold(), |index| node_style(index.into()));
        let style = style.force_styling(self.coloured);
        let prefix = format!("{} ", style.apply_to(format!("{name:<3} |")));
        LineSender { lines: self.lines.clone(), prefix }
    }

    /// Waits until all lines are written, with a short timeout in case the terminal is blocked. All
    /// senders should have been dropped.
    pub(super) async fn finish(self) {
        drop(self.lines);
        let _ = tokio::time::timeout(FINISH_TIMEOUT, self.written).await;
    }
}

impl LineSender {
    /// Prints a supervisor message. Never blocks: lines are dropped if the queue is full.
    pub(super) fn print(&self, text: &str) {
        for line in text.lines() {
            let _ = self.lines.try_send(self.format_line(line.as_bytes(), 0));
        }
    }

    /// Prints every line from `stream` until it ends.
    pub(super) async fn forward_lines(self, stream: impl AsyncRead + Unpin) {
        let mut stream = BufReader::new(stream);
        let mut line = Vec::new();
        // Treat an unreadable pipe as closed.
        while let Ok(Some(truncated_bytes)) = read_line(&mut stream, &mut line).await {
            let framed = self.format_line(&line, truncated_bytes);
            if self.lines.send(framed).await.is_err() {
                return;
            }
            line.clear();
        }
    }

    /// Returns the line with its prefix and a trailing newline.
    fn format_line(&self, line: &[u8], truncated_bytes: usize) -> Vec<u8> {
        let mut framed = self.prefix.clone().into_bytes();
        framed.extend_from_slice(line.trim_suffix(b"\r"));
        if truncated_bytes > 0 {
            framed.extend_from_slice(format!(" … {truncated_bytes} more bytes").as_bytes());
        }
        framed.push(b'\n');
        framed
    }
}

/// Reads the next line into `line`, up to the length limit. Returns the number of bytes truncated,
/// or `None` at the end of the stream. A final line needs no newline.
async fn read_line(
    stream: &mut (impl AsyncBufRead + Unpin),
    line: &mut Vec<u8>,
) -> io::Result<Option<usize>> {
    let mut truncated_bytes = 0;
    loop {
        let available = stream.fill_buf().await?;
        if available.is_empty() {
            return Ok((!line.is_empty() || truncated_bytes > 0).then_some(truncated_bytes));
        }
        let end = available.iter().position(|byte| *byte == b'\n');
        let part = &available[..end.unwrap_or(available.len())];
        let retained_bytes = part.len().min(LINE_BYTES_MAX - line.len());
        line.extend(part.iter().take(retained_bytes));
        truncated_bytes += part.len() - retained_bytes;
        let used = part.len() + usize::from(end.is_some());
        stream.consume(used);
        if end.is_some() {
            return Ok(Some(truncated_bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::io::AsyncWriteExt;

    use super::{LINE_BYTES_MAX, MergedOutput};
    use crate::dev::tests::Sink;

    #[tokio::test]
    async fn lines_are_never_interleaved() {
        let sink = Sink::default();
        let output = MergedOutput::start(sink.clone(), false);
        let (one, mut into_one) = tokio::io::duplex(64);
        let (two, mut into_two) = tokio::io::duplex(64);
        let tasks = [
            tokio::spawn(output.line_sender("n1", Some(0)).forward_lines(one)),
            tokio::spawn(output.line_sender("n2", Some(1)).forward_lines(two)),
        ];
        for part in ["he", "llo\nwor", "ld\r\n", "\nlast"] {
            into_one.write_all(part.as_bytes()).await.unwrap();
            into_two.write_all(part.as_bytes()).await.unwrap();
        }
        drop((into_one, into_two));
        for task in tasks {
            task.await.unwrap();
        }
        output.finish().await;
        for node in ["n1  | ", "n2  | "] {
            let text = sink.text();
            let lines: Vec<&str> =
                text.lines().filter_map(|line| line.strip_prefix(node)).collect();
            assert_eq!(lines, ["hello", "world", "", "last"], "{text}");
        }
        assert_eq!(sink.text().lines().count(), 8);
    }

    #[tokio::test]
    async fn truncates_long_line() {
        let sink = Sink::default();
        let output = MergedOutput::start(sink.clone(), false);
        let text = format!("{}\nshort\n", "x".repeat(LINE_BYTES_MAX + 5));
        output.line_sender("n1", Some(0)).forward_lines(text.as_bytes()).await;
        output.finish().await;
        let expected =
            format!("n1  | {} … 5 more bytes\nn1  | short\n", "x".repeat(LINE_BYTES_MAX));
        assert!(sink.text() == expected);
    }

    #[tokio::test]
    async fn colours_only_the_prefix() {
        let sink = Sink::default();
        let output = MergedOutput::start(sink.clone(), true);
        output.line_sender("n1", Some(0)).print("one");
        output.line_sender("dev", None).print("two\nthree");
        output.finish().await;
        assert_eq!(
            sink.text(),
            "\x1b[36mn1  |\x1b[0m one\n\x1b[1mdev |\x1b[0m two\n\x1b[1mdev |\x1b[0m three\n"
        );
    }

    #[tokio::test]
    async fn closed_sink_does_not_block_nodes() {
        let (_, closed) = io::pipe().unwrap();
        let output = MergedOutput::start(closed, false);
        let many = "line\n".repeat(5000);
        output.line_sender("n1", Some(0)).forward_lines(many.as_bytes()).await;
        output.finish().await;
    }
}
