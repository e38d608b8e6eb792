//! Log lines of all members, merged by time: `GET /v1/logs`.
//!
//! [`Logs`] goes on at another endpoint when its stream breaks: it asks for what was logged since shortly before the last
//! line, and leaves out what it gave already. Lines can be missing all the same: nodes keep only so many, and a node that
//! went away takes its own with it.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::client::{Call, Client};
use crate::connection::Streaming;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::opening::{self, Opening};
use crate::path::Query;
use crate::retry::Kind;

/// How long a stream may be silent: three heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// More than a node ever logs in a line.
const LINE_BYTES_MAX: usize = 1 << 20;
/// How much before the last line a stream is resumed: the clocks of nodes differ.
const OVERLAP: Duration = Duration::from_secs(10);
/// Lines that are remembered, to leave them out when they come again; as many as a node gives at once.
const REMEMBERED: usize = 10_000;

/// Which lines, and how patiently. Names and forms are those of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogsOptions {
    /// Whether to go on with what is logged from now on.
    pub follow: bool,
    /// Of this member only.
    pub node: Option<String>,
    /// The least severe level, as `warn`.
    pub level: Option<String>,
    /// A time as `2026-01-31T12:00:00Z`, or how long ago, as `10m`.
    pub since: Option<String>,
    /// Of this request only.
    pub request_id: Option<String>,
    /// How many lines at most, the newest; not of those that follow.
    pub limit: Option<u64>,
    /// How long to try to get a broken stream back.
    pub reconnect_timeout: Duration,
}

/// One line of a log.
#[derive(Debug, Clone, PartialEq)]
pub struct Line {
    /// All fields.
    pub fields: Map<String, Value>,
    /// The line as it came, without its end.
    pub json: String,
}

/// What happened to a stream of lines.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// The stream is open, for the first time or again.
    Opened(Endpoint),
    /// A line.
    Line(Line),
    /// The stream broke, and the next step opens another.
    Lost {
        /// Who sent it.
        endpoint: Endpoint,
        /// Why it ended, as a phrase.
        reason: String,
    },
    /// There will be no more lines.
    End,
}

/// A stream of log lines.
pub struct Logs {
    client: Client,
    options: LogsOptions,
    stream: Option<Stream>,
    /// The attempts to get one, when there is none.
    opening: Opening,
    delivered: Delivered,
}

struct Stream {
    index: usize,
    endpoint: Endpoint,
    body: Streaming,
    /// What has come of the next line.
    rest: BytesMut,
    opened: Instant,
    gave: bool,
    /// Whether it may begin with lines of the stream before it.
    resumed: bool,
}

/// The lines that the caller got lately.
#[derive(Default)]
struct Delivered {
    hashes: VecDeque<u64>,
    /// When the oldest of all and the newest were logged.
    times: Option<(String, String)>,
}

impl Client {
    /// Reads log lines. Nothing is sent before the first [`Logs::next`].
    pub fn logs(&self, options: LogsOptions) -> Logs {
        let opening = Opening::first(self);
        Logs { client: self.clone(), options, stream: None, opening, delivered: Delivered::default() }
    }
}

impl Logs {
    /// The next thing that happens; waits for it. Nothing is lost when it is not awaited to its end.
    ///
    /// [`Error::Unreachable`] or [`Error::Api`] when a stream could not be had in time, [`Error::Protocol`] when it makes
    /// no sense.
    pub async fn next(&mut self) -> Result<Step, Error> {
        let Some(stream) = &mut self.stream else { return self.open().await };
        let ended = loop {
            match stream.line().await {
                Ok(Some(line)) if line.is_empty() => {}
                Ok(Some(json)) => {
                    if stream.resumed && self.delivered.contains(&json) {
                        continue;
                    }
                    let Ok(Value::Object(fields)) = serde_json::from_str(&json) else {
                        let reason = format!("this is no line of a log: {json:?}");
                        return Err(Error::Protocol { endpoint: stream.endpoint.clone(), reason });
                    };
                    stream.gave = true;
                    self.delivered.add(&json, &fields);
                    return Ok(Step::Line(Line { fields, json }));
                }
                Ok(None) if !self.options.follow => return Ok(Step::End),
                Ok(None) => break "the stream ended".to_owned(),
                Err(reason) => break reason,
            }
        };
        let endpoint = stream.endpoint.clone();
        let was = opening::Stream::was(stream.opened, stream.gave);
        self.opening.resume(stream.index, was, self.options.reconnect_timeout);
        self.stream = None;
        Ok(Step::Lost { endpoint, reason: ended })
    }

    /// Tries one endpoint after the other until one sends the stream.
    async fn open(&mut self) -> Result<Step, Error> {
        let call = Call::get(Kind::Read, self.path());
        let (index, endpoint, _, body) =
            self.opening.open(&self.client, &call, self.options.reconnect_timeout).await?;
        let (rest, opened, resumed) = (BytesMut::new(), Instant::now(), self.delivered.times.is_some());
        self.stream =
            Some(Stream { index, endpoint: endpoint.clone(), body, rest, opened, gave: false, resumed });
        Ok(Step::Opened(endpoint))
    }

    fn path(&self) -> String {
        let LogsOptions { follow, node, level, since, request_id, limit, .. } = &self.options;
        let resumed = self.delivered.resume_since();
        let limit =
            if resumed.is_some() { Some(REMEMBERED.to_string()) } else { limit.map(|n| n.to_string()) };
        let parameters = [
            ("follow", follow.then(|| "true".to_owned())),
            ("node", node.clone()),
            ("level", level.clone()),
            ("since", resumed.or_else(|| since.clone())),
            ("request_id", request_id.clone()),
            ("limit", limit),
        ];
        let given = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
        given.fold(Query::of("/v1/logs"), |query, (name, value)| query.with(name, &value)).finish()
    }
}

impl Stream {
    /// The next line without its end; `None` at the end. Fails with a phrase.
    async fn line(&mut self) -> Result<Option<String>, String> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line = self.rest.split_to(end);
                self.rest.advance(1);
                return Ok(Some(String::from_utf8_lossy(&line).into_owned()));
            }
            if self.rest.len() > LINE_BYTES_MAX {
                return Err(format!("a line has more than {LINE_BYTES_MAX} bytes"));
            }
            match self.body.next(SILENCE_MAX).await? {
                Some(bytes) => self.rest.extend_from_slice(&bytes),
                None => return Ok(None),
            }
        }
    }
}

impl Delivered {
    fn hash(line: &str) -> u64 {
        let mut hasher = DefaultHasher::new();
        line.hash(&mut hasher);
        hasher.finish()
    }

    fn contains(&self, line: &str) -> bool {
        self.hashes.contains(&Self::hash(line))
    }

    fn add(&mut self, line: &str, fields: &Map<String, Value>) {
        if self.hashes.len() == REMEMBERED {
            self.hashes.pop_front();
        }
        self.hashes.push_back(Self::hash(line));
        let Some(time) = fields.get("timestamp").and_then(Value::as_str).map(str::to_owned) else { return };
        self.times = Some(match self.times.take() {
            Some((first, last)) => (first.min(time.clone()), last.max(time)),
            None => (time.clone(), time),
        });
    }

    /// From when on lines may be missing, once there was any.
    fn resume_since(&self) -> Option<String> {
        let (first, last) = self.times.as_ref()?;
        let last = humantime::parse_rfc3339_weak(last).ok()?;
        let overlapping = humantime::format_rfc3339_micros(last.checked_sub(OVERLAP)?).to_string();
        // What was logged before was not asked for.
        Some(overlapping.max(first.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, LogsOptions, Step};
    use crate::responder::{Ending, Reply, Responder};

    fn line(second: u32, message: &str) -> String {
        format!("{{\"timestamp\":\"2026-01-31T12:00:{second:02}.000000Z\",\"message\":\"{message}\"}}\n")
    }

    fn stream(lines: &[String], ending: Ending) -> Reply {
        Reply::Stream([vec!["\r\n".to_owned()], lines.to_vec()].concat(), ending)
    }

    #[tokio::test]
    async fn a_stream_that_breaks_is_resumed_without_loss_and_without_repetition() {
        let lines: Vec<String> = [20, 31, 32, 33, 34, 35].map(|second| line(second, "m")).to_vec();
        // The second part ends within a line.
        let cut = [lines[3].clone(), lines[4][..20].to_owned()];
        let server = Responder::start(vec![
            stream(&lines[..3], Ending::Closes),
            stream(&[&lines[1..3], &cut[..]].concat(), Ending::Closes),
            stream(&[&["\n".to_owned()], &lines[2..]].concat(), Ending::Silent),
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
        let (mut seen, mut lost) = (Vec::new(), 0);
        while seen.len() < lines.len() {
            match logs.next().await.unwrap() {
                Step::Line(line) => seen.push(line.json + "\n"),
                Step::Lost { .. } => lost += 1,
                Step::Opened(_) => {}
                Step::End => panic!("it is followed"),
            }
        }
        assert_eq!((seen, lost), (lines, 2));
        assert_eq!(
            server.lines(),
            [
                "GET /v1/logs?follow=true&request_id=a%20b&limit=3",
                "GET /v1/logs?follow=true&since=2026-01-31T12%3A00%3A22.000000Z&request_id=a%20b&limit=10000",
                "GET /v1/logs?follow=true&since=2026-01-31T12%3A00%3A23.000000Z&request_id=a%20b&limit=10000",
            ]
        );
    }

    #[tokio::test]
    async fn what_is_no_log_is_an_error() {
        let server = Responder::start(vec![stream(&["<html>\n".to_owned()], Ending::Closes)]).await;
        let mut logs = server.client().logs(LogsOptions::default());
        assert!(matches!(logs.next().await.unwrap(), Step::Opened(_)));
        assert!(matches!(logs.next().await, Err(Error::Protocol { .. })));
    }
}
