//! A strict reader of server-sent events for tests. It skips no line and never reconnects.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use http_body_util::BodyExt;
use hyper::Response;
use hyper::body::Incoming;
use serde_json::Value;

/// Maximum time without data before a stream is considered dead. It exceeds a node's heartbeat
/// interval (15 s).
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of an event, in bytes. It fits the largest value and previous value in base64.
const EVENT_BYTES_MAX: usize = 8 << 20;

/// A server-sent event.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// `put`, `delete`, `expire`, `leader`, `vacant`, `overflow` or `error`.
    pub kind: String,
    /// ID to resume after. An event without its own ID inherits the previous one.
    pub id: String,
    /// JSON payload.
    pub data: Value,
}

/// A stream of events.
#[derive(Debug)]
pub struct EventStream {
    response: Response<Incoming>,
    received: Vec<u8>,
    /// Number of bytes at the start of `received` at which no block separator begins.
    scanned: usize,
    id: String,
    heartbeats: u32,
}

impl EventStream {
    /// Wraps a streaming response.
    ///
    /// # Errors
    /// Fails if the status is not 200.
    pub(crate) fn new(response: Response<Incoming>) -> Result<Self> {
        ensure!(response.status() == 200, "status {}", response.status());
        Ok(Self { response, received: Vec::new(), scanned: 0, id: String::new(), heartbeats: 0 })
    }

    /// Returns the number of heartbeats that preceded the last event read, or the end of the
    /// stream.
    pub fn heartbeats(&self) -> u32 {
        self.heartbeats
    }

    /// Returns the next event, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the connection breaks, is idle for too long, or delivers malformed data.
    pub async fn next_event(&mut self) -> Result<Option<Event>> {
        loop {
            while let Some(block) = self.take_block() {
                if let Some(event) = self.parse_block(std::str::from_utf8(&block)?)? {
                    return Ok(Some(event));
                }
            }
            ensure!(
                self.received.len() <= EVENT_BYTES_MAX,
                "the event exceeds the limit of {EVENT_BYTES_MAX} bytes"
            );
            let frame = tokio::time::timeout(IDLE_TIMEOUT, self.response.frame()).await;
            match frame
                .context("timed out waiting for an event or heartbeat")?
                .transpose()
                .context("receive events")?
            {
                Some(frame) => self
                    .received
                    .extend_from_slice(frame.data_ref().context("unexpected trailers")?),
                None if self.received.is_empty() => return Ok(None),
                None => bail!("the stream ended in the middle of an event"),
            }
        }
    }

    /// Removes the first block of lines from the buffer, if it is complete.
    fn take_block(&mut self) -> Option<Vec<u8>> {
        let mut pairs = self.received[self.scanned..].windows(2);
        let Some(offset) = pairs.position(|pair| pair == b"\n\n") else {
            self.scanned = self.received.len().saturating_sub(1);
            return None;
        };
        let end = std::mem::take(&mut self.scanned) + offset + 2;
        Some(self.received.drain(..end).collect())
    }

    /// Parses a block of lines into an event. Returns `None` if the block has no data.
    fn parse_block(&mut self, block: &str) -> Result<Option<Event>> {
        let (mut kind, mut data) = (None, None);
        for line in block.lines().filter(|line| !line.is_empty()) {
            match line.split_once(": ").with_context(|| format!("malformed line {line:?}"))? {
                ("", "heartbeat") => self.heartbeats += 1,
                ("" | "retry", _) => {}
                ("event", name) => kind = Some(name.to_owned()),
                ("id", id) => self.id = id.to_owned(),
                ("data", json) => {
                    data = Some(serde_json::from_str(json).context("parse the event data")?)
                }
                _ => bail!("unexpected line {line:?}"),
            }
        }
        match (kind, data) {
            (Some(kind), Some(data)) => Ok(Some(Event { kind, id: self.id.clone(), data })),
            (None, None) => Ok(None),
            _ => bail!("incomplete event: {block:?}"),
        }
    }
}
