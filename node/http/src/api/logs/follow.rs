//! Merges the logs of several members into one stream.
//!
//! There is no queue. hyper polls for the next chunk once the client has consumed the previous one,
//! and only then are the members queried. A client that reads more slowly than the logs grow loses
//! lines, and is told how many.
//!
//! **Ordering.** Members are queried concurrently but respond at different times, so one member may
//! return a line that is newer than a line which another returns only in the next poll. Lines
//! logged after a poll started are therefore deferred to the next chunk. This keeps the stream in
//! time order, as far as the members' clocks agree.
//!
//! **All lines** are read in pages, oldest first. A line is sent once no member's next page can have an
//! earlier one, so the reader holds one page of each member.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use hearthdb_monitoring::logs::recent::{LogPosition, LogSelection, timestamp};
use hearthdb_server::request::node_state::NodeState;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::api::logs::rpc;
use crate::api::logs::rpc::Filter;

/// Interval at which members are polled for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a member's response. The other members' lines are delayed until then.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which an unreachable member is skipped while following.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(5);
/// Maximum number of lines per member in one chunk, other than the first of the most recent lines.
const CHUNK_LINES_MAX: usize = 10_000;

/// Returns the current time in the format of log timestamps.
fn now_timestamp() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

/// Determines when a stream ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamMode {
    /// Ends after the newest existing line.
    UntilNow,
    /// Like [`StreamMode::UntilNow`], but begins with the oldest line in memory.
    All,
    /// Continues until the client disconnects or the node stops.
    Follow,
}

/// Reads the logs of all members, or of a single member.
pub(super) struct LogReader {
    node: Arc<NodeState>,
    _permit: OwnedSemaphorePermit,
    /// The only member to read, if any.
    member_filter: Option<String>,
    filter: Filter,
    /// Maximum number of lines in the first chunk.
    limit: usize,
    mode: StreamMode,
    sources: Vec<MemberLog>,
    /// Lines deferred to the next chunk.
    deferred: Vec<String>,
    /// Time at which the last chunk was produced, or `None` before the first.
    last_sent: Option<Instant>,
}

/// The read state of one member's log.
#[derive(Default)]
struct MemberLog {
    name: String,
    /// The position up to which the log has been read.
    position: Option<LogPosition>,
    /// Time of the last poll, if that poll failed.
    failed_at: Option<Instant>,
    /// For [`StreamMode::All`]: the end of the log when the stream began.
    end: Option<LogPosition>,
    /// For [`StreamMode::All`]: the rest of the last page.
    unsent: Vec<String>,
}

/// The result of polling one member.
#[derive(Default)]
struct PollResult {
    /// The new lines, each terminated by a newline.
    lines: String,
    /// Notices about this member's log, formatted as log lines.
    notices: Vec<String>,
}

/// A synthetic log line that reports the state of a member's log.
#[derive(Serialize)]
struct Notice<'a> {
    timestamp: String,
    level: &'static str,
    target: &'static str,
    node: &'a str,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    unreachable: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missed: Option<u64>,
}

impl LogReader {
    pub(super) fn new(
        node: Arc<NodeState>,
        permit: OwnedSemaphorePermit,
        member_filter: Option<String>,
        filter: Filter,
        limit: usize,
        mode: StreamMode,
    ) -> Self {
        Self {
            node,
            _permit: permit,
            member_filter,
            filter,
            limit,
            mode,
            sources: Vec::new(),
            deferred: Vec::new(),
            last_sent: None,
        }
    }

    /// Returns the next chunk of lines, or `None` at the end of the stream.
    pub(super) async fn next_chunk(&mut self) -> Option<String> {
        if self.mode == StreamMode::All {
            return self.next_page().await;
        }
        let Some(last_sent) = self.last_sent else {
            let chunk = self.poll_members(self.limit, self.limit).await;
            self.last_sent = Some(Instant::now());
            return Some(chunk);
        };
        while self.mode == StreamMode::Follow && !self.node.is_stopping() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut chunk = self.poll_members(CHUNK_LINES_MAX, usize::MAX).await;
            if chunk.is_empty() && last_sent.elapsed() >= self.node.streams.heartbeat_interval() {
                chunk.push('\n');
            }
            if !chunk.is_empty() {
                self.last_sent = Some(Instant::now());
                return Some(chunk);
            }
        }
        None
    }

    /// Returns the next of all lines in time order, and at last the notices.
    async fn next_page(&mut self) -> Option<String> {
        if self.last_sent.replace(Instant::now()).is_none() {
            let notices = self.poll_members(0, 0).await;
            self.deferred.push(notices);
            self.sources.iter_mut().for_each(|source| source.end = source.position.take());
        }
        if !self.sources.iter().any(|source| source.has_more() || !source.unsent.is_empty()) {
            let notices = std::mem::take(&mut self.deferred).concat();
            return (!notices.is_empty()).then_some(notices);
        }
        let (node, filter) = (&self.node, &self.filter);
        let mut reads = Vec::new();
        for source in &mut self.sources {
            if source.has_more() && source.unsent.is_empty() {
                reads.push(source.read_page(node, filter));
            }
        }
        self.deferred.extend(join_all(reads).await.concat());

        let unfinished = self.sources.iter().filter(|source| source.has_more());
        let page_ends =
            unfinished.map(|source| source.unsent.last().map_or("", |it| timestamp(it)));
        let horizon = page_ends.min().map(str::to_owned);
        let is_due = |line: &String| horizon.as_deref().is_none_or(|it| timestamp(line) <= it);
        let mut due = Vec::new();
        for source in &mut self.sources {
            let count = source.unsent.iter().rposition(is_due).map_or(0, |last| last + 1);
            due.extend(source.unsent.drain(..count));
        }
        due.sort_by(|left, right| timestamp(left).cmp(timestamp(right)));
        Some(due.concat())
    }

    /// Returns the new lines in time order: at most `member_lines_max` per member, and the newest
    /// `total_lines_max` overall.
    async fn poll_members(&mut self, member_lines_max: usize, total_lines_max: usize) -> String {
        self.refresh_members();
        let polled_at = now_timestamp();
        let (node, filter) = (&self.node, &self.filter);
        let reads =
            self.sources.iter_mut().map(|source| source.poll_lines(node, filter, member_lines_max));
        let results = join_all(reads).await;
        let lines =
            results.iter().flat_map(|result| result.lines.split_inclusive('\n')).map(str::to_owned);
        let is_due =
            |line: &String| self.mode != StreamMode::Follow || timestamp(line) < polled_at.as_str();
        let (mut due, later): (Vec<String>, Vec<String>) = lines.partition(is_due);
        due.extend(std::mem::replace(&mut self.deferred, later));
        // Stable: lines of one member stay in their order.
        due.sort_by(|left, right| timestamp(left).cmp(timestamp(right)));
        due.drain(..due.len().saturating_sub(total_lines_max));
        // Notices are exempt from the limit, and are newer than all other lines.
        due.extend(results.into_iter().flat_map(|result| result.notices));
        due.concat()
    }

    /// Updates the sources, because the membership can change while logs are followed.
    fn refresh_members(&mut self) {
        let names = match &self.member_filter {
            Some(name) => vec![name.clone()],
            None => self.node.node_names(),
        };
        self.sources.retain(|source| names.contains(&source.name));
        for name in names {
            if !self.sources.iter().any(|source| source.name == name) {
                self.sources.push(MemberLog { name, ..MemberLog::default() });
            }
        }
    }
}

impl MemberLog {
    /// Returns whether lines before `end` are still to be read. A restart has discarded them.
    fn has_more(&self) -> bool {
        let Some(end) = self.end.filter(|_| self.failed_at.is_none()) else { return false };
        self.position.is_none_or(|position| {
            position.process_started_us == end.process_started_us
                && position.next_line < end.next_line
        })
    }

    /// Fills `unsent`, and returns the notices.
    async fn read_page(&mut self, node: &Arc<NodeState>, filter: &Filter) -> Vec<String> {
        let PollResult { lines, notices } = self.poll_lines(node, filter, CHUNK_LINES_MAX).await;
        self.unsent = lines.split_inclusive('\n').map(str::to_owned).collect();
        notices
    }

    async fn poll_lines(
        &mut self,
        node: &Arc<NodeState>,
        filter: &Filter,
        lines_max: usize,
    ) -> PollResult {
        if self.failed_at.is_some_and(|at| at.elapsed() < UNREACHABLE_BACKOFF) {
            return PollResult::default();
        }
        let start = self.end.map(|end| LogPosition { next_line: 0, ..end });
        let request = rpc::LogRequest::new(filter, self.position.or(start), lines_max);
        let response = match self.name == node.name {
            true => Ok(rpc::handle_request(&node.diagnostics.recent_logs, request)),
            false => node.call_member(&self.name, &rpc::TOPIC, &request, RESPONSE_TIMEOUT).await,
        };
        let (member, mut notices) = (self.name.as_str(), Vec::new());
        let lines = match response {
            Ok(LogSelection { lines, position, missed }) => {
                // The lines that were gone before the first read are not missed.
                let has_read = self.position.replace(position).is_some();
                if self.failed_at.take().is_some() {
                    notices.push(Notice::new(
                        "INFO",
                        member,
                        "logs are available again".to_owned(),
                    ));
                }
                if has_read && missed > 0 {
                    let message = format!(
                        "{missed} lines were dropped because they were logged faster than they \
                         were read"
                    );
                    notices.push(Notice {
                        missed: Some(missed),
                        ..Notice::new("WARN", member, message)
                    });
                }
                lines
            }
            Err(reason) => {
                if self.failed_at.replace(Instant::now()).is_none() {
                    let message = format!("logs are unavailable: {reason}");
                    notices.push(Notice {
                        unreachable: Some(reason),
                        ..Notice::new("WARN", member, message)
                    });
                }
                String::new()
            }
        };
        PollResult { lines, notices: notices.iter().map(Notice::to_json_line).collect() }
    }
}

impl<'a> Notice<'a> {
    fn new(level: &'static str, node: &'a str, message: String) -> Self {
        Self {
            timestamp: now_timestamp(),
            level,
            target: "hearthdb_server::logs",
            node,
            message,
            unreachable: None,
            missed: None,
        }
    }

    fn to_json_line(&self) -> String {
        // Serializing strings and numbers cannot fail.
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }
}
