//! Log lines of all members, merged by timestamp: `GET /v1/logs`.
//!
//! If its stream breaks, [`LogStream`] resumes at another endpoint. It requests the lines since
//! shortly before the last one received and skips duplicates. Lines can still be lost, because each
//! node buffers a limited number and the lines of a node that is down are unavailable.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use hearthdb_api::text::time::parse_system_time;
use serde_json::{Map, Value};

use crate::client::{Call, Client};
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::liveness::ProbedBody;
use crate::path::Query;
use crate::retry::RequestKind;
use crate::stream_opener::StreamOpener;

/// Maximum time without data on a stream: three heartbeat intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum line length, larger than any line that a node logs.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Time before the last line from which a stream resumes, to allow for clock skew between nodes.
const RESUME_OVERLAP: Duration = Duration::from_secs(10);
/// Number of recent lines tracked for deduplication. Equal to the maximum number that a node
/// returns at once.
const DEDUP_WINDOW_LINES: usize = 10_000;

/// Filters and reconnect timeout for a log stream. Names and formats match the HTTP API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogsOptions {
    /// Whether to keep streaming new lines as they are logged.
    pub follow: bool,
    /// Restricts the output to this member.
    pub node: Option<String>,
    /// Minimum severity, such as `warn`.
    pub level: Option<String>,
    /// Start time, either absolute (`2026-01-31T12:00:00Z`) or relative to now (`10m`).
    pub since: Option<String>,
    /// Restricts the output to this request ID.
    pub request_id: Option<String>,
    /// Maximum number of past lines, keeping the most recent. Does not limit new lines when
    /// following. See also [`LogsOptions::ALL`].
    pub limit: Option<u64>,
    /// Maximum time to spend reconnecting after the stream breaks. The default is zero.
    pub reconnect_timeout: Duration,
}

impl LogsOptions {
    /// The `limit` for every line that the members have in memory. It excludes `follow`.
    pub const ALL: u64 = u64::MAX;
}

/// A single log line.
#[derive(Debug, Clone, PartialEq)]
pub struct LogLine {
    /// All fields of the line, parsed.
    pub fields: Map<String, Value>,
    /// The raw line, without the trailing newline.
    pub json: String,
}

/// An event on a log stream.
#[derive(Debug, Clone, PartialEq)]
pub enum LogEvent {
    /// The stream was opened or reopened.
    Opened(Endpoint),
    /// A line was received.
    Line(LogLine),
    /// The stream broke. The next call reconnects.
    Disconnected {
        /// Endpoint that served the stream.
        endpoint: Endpoint,
        /// Short description of the cause.
        reason: String,
    },
    /// There will be no more lines.
    End,
}

/// A stream of log lines.
pub struct LogStream {
    options: LogsOptions,
    stream: Option<Stream>,
    /// Reconnection state, used while there is no stream.
    opener: StreamOpener,
    delivered: DeliveredLines,
}

impl fmt::Debug for LogStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStream").field("options", &self.options).finish_non_exhaustive()
    }
}

struct Stream {
    endpoint: Endpoint,
    body: ProbedBody,
    /// Received bytes that have not yet been returned as a line.
    buffer: BytesMut,
    has_delivered: bool,
    /// Whether the stream may start by repeating lines from the previous stream.
    resumed: bool,
}

/// Lines recently returned to the caller, tracked for deduplication.
#[derive(Default)]
struct DeliveredLines {
    hashes: VecDeque<u64>,
    /// Timestamps of the oldest and newest lines ever delivered.
    time_range: Option<(String, String)>,
}

impl Client {
    /// Creates a log stream. No request is sent until the first call to [`LogStream::next`].
    pub fn logs(&self, options: LogsOptions) -> LogStream {
        let opener = StreamOpener::new(self, options.reconnect_timeout);
        LogStream { options, stream: None, opener, delivered: DeliveredLines::default() }
    }
}

impl LogStream {
    /// Waits for the next event. This method is cancel safe.
    ///
    /// Fails with [`Error::Unreachable`] or [`Error::Api`] if a stream cannot be opened in time,
    /// and with [`Error::Protocol`] if the stream is malformed.
    pub async fn next(&mut self) -> Result<LogEvent, Error> {
        let Some(stream) = &mut self.stream else {
            return self.open().await;
        };
        let end_reason = loop {
            match stream.read_line().await {
                Ok(Some(line)) if line.is_empty() => {}
                Ok(Some(json)) => {
                    if stream.resumed && self.delivered.contains(&json) {
                        continue;
                    }
                    let Ok(Value::Object(fields)) = serde_json::from_str(&json) else {
                        let reason = format!("invalid log line: {json:?}");
                        return Err(Error::protocol(stream.endpoint.clone(), reason));
                    };
                    stream.has_delivered = true;
                    self.delivered.add(&json, &fields);
                    return Ok(LogEvent::Line(LogLine { fields, json }));
                }
                Ok(None) if !self.options.follow => return Ok(LogEvent::End),
                Ok(None) => break "the stream ended".to_owned(),
                Err(reason) => break reason,
            }
        };
        let endpoint = stream.endpoint.clone();
        self.opener.prepare_reconnect(stream.has_delivered);
        self.stream = None;
        Ok(LogEvent::Disconnected { endpoint, reason: end_reason })
    }

    /// Tries the endpoints in turn until one opens the stream.
    async fn open(&mut self) -> Result<LogEvent, Error> {
        let call = Call::get(RequestKind::Read, self.path());
        let (endpoint, _, body) = self.opener.open(&call).await?;
        self.stream = Some(Stream {
            endpoint: endpoint.clone(),
            body,
            buffer: BytesMut::new(),
            has_delivered: false,
            resumed: self.delivered.time_range.is_some(),
        });
        Ok(LogEvent::Opened(endpoint))
    }

    fn path(&self) -> String {
        let options = &self.options;
        let (since, limit) = match self.delivered.resume_since() {
            Some(since) => (Some(since), Some(DEDUP_WINDOW_LINES as u64)),
            None => (options.since.clone(), options.limit),
        };
        let is_all = options.limit == Some(LogsOptions::ALL);
        Query::new("/v1/logs")
            .with_flag("follow", options.follow)
            .with_optional("node", options.node.as_ref())
            .with_optional("level", options.level.as_ref())
            .with_optional("since", since)
            .with_optional("request_id", options.request_id.as_ref())
            .with_flag("all", is_all)
            .with_optional("limit", limit.filter(|_| !is_all))
            .finish()
    }
}

impl Stream {
    /// Reads the next line without its newline, or returns `None` at the end of the stream. The
    /// error is a short description of the failure.
    async fn read_line(&mut self) -> Result<Option<String>, String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end);
                self.buffer.advance(1);
                return Ok(Some(String::from_utf8_lossy(&line).into_owned()));
            }
            if self.buffer.len() > LINE_BYTES_MAX {
                return Err(format!("log line exceeds the limit of {LINE_BYTES_MAX} bytes"));
            }
            match self.body.next_chunk(IDLE_TIMEOUT).await? {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                None => return Ok(None),
            }
        }
    }
}

impl DeliveredLines {
    fn hash(line: &str) -> u64 {
        let mut hasher = DefaultHasher::new();
        line.hash(&mut hasher);
        hasher.finish()
    }

    fn contains(&self, line: &str) -> bool {
        self.hashes.contains(&Self::hash(line))
    }

    fn add(&mut self, line: &str, fields: &Map<String, Value>) {
        if self.hashes.len() == DEDUP_WINDOW_LINES {
            self.hashes.pop_front();
        }
        self.hashes.push_back(Self::hash(line));
        let Some(time) = fields.get("timestamp").and_then(Value::as_str).map(str::to_owned) else {
            return;
        };
        self.time_range = Some(match self.time_range.take() {
            Some((first, last)) => (first.min(time.clone()), last.max(time)),
            None => (time.clone(), time),
        });
    }

    /// Returns the timestamp to resume from, or `None` if no line has been delivered yet.
    fn resume_since(&self) -> Option<String> {
        let (first, last) = self.time_range.as_ref()?;
        let last = parse_system_time(last, None).ok()?;
        let overlapping =
            humantime::format_rfc3339_micros(last.checked_sub(RESUME_OVERLAP)?).to_string();
        // Lines older than the first delivered line were not requested.
        Some(overlapping.max(first.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::{LogEvent, LogsOptions};
    use crate::mock_server::{MockServer, Reply, StreamEnd};

    fn line(second: u32, message: &str) -> String {
        format!(
            "{{\"timestamp\":\"2026-01-31T12:00:{second:02}.000000Z\",\"message\":\"{message}\"}}\n"
        )
    }

    fn stream(lines: &[String], ending: StreamEnd) -> Reply {
        Reply::Stream([vec!["\r\n".to_owned()], lines.to_vec()].concat(), ending)
    }

    #[tokio::test]
    async fn resumes_broken_stream_without_loss_or_duplicates() {
        let lines: Vec<String> = [20, 31, 32, 33, 34, 35].map(|second| line(second, "m")).to_vec();
        // The second stream breaks in the middle of a line.
        let truncated = [lines[3].clone(), lines[4][..20].to_owned()];
        let server = MockServer::start(vec![
            stream(&lines[..3], StreamEnd::Close),
            stream(&[&lines[1..3], &truncated[..]].concat(), StreamEnd::Close),
            stream(&[&["\n".to_owned()], &lines[2..]].concat(), StreamEnd::Hang),
        ])
        .await;
        let options = LogsOptions {
            follow: true,
            request_id: Some("a b".to_owned()),
            limit: Some(3),
            reconnect_timeout: std::time::Duration::from_secs(5),
            ..LogsOptions::default()
        };
        let mut logs = server.client().logs(options);
        let (mut received, mut disconnects) = (Vec::new(), 0);
        while received.len() < lines.len() {
            match logs.next().await.unwrap() {
                LogEvent::Line(line) => received.push(line.json + "\n"),
                LogEvent::Disconnected { .. } => disconnects += 1,
                LogEvent::Opened(_) => {}
                LogEvent::End => panic!("a followed stream must not end"),
            }
        }
        assert_eq!((received, disconnects), (lines, 2));
        assert_eq!(
            server.request_lines(),
            [
                "GET /v1/logs?follow=true&request_id=a%20b&limit=3",
                "GET \
                 /v1/logs?follow=true&since=2026-01-31T12%3A00%3A22.000000Z&request_id=a%20b&limit=10000",
                "GET \
                 /v1/logs?follow=true&since=2026-01-31T12%3A00%3A23.000000Z&request_id=a%20b&limit=10000",
            ]
        );
    }
}
