//! The request and response with which members fetch each other's log lines. Both use JSON so that
//! later versions can add fields. A response is one header line followed by the log lines,
//! verbatim.

use bytes::Bytes;
use hearthdb_monitoring::logs::recent::{LogPosition, LogQuery, LogSelection, RecentLogs};
use hearthdb_raft::{Encoding, Topic};
use serde::{Deserialize, Serialize};

/// The topic of log requests between members.
pub(crate) const TOPIC: Topic<LogRequest, LogSelection> = Topic::new(
    "logs",
    Encoding::JSON,
    Encoding { encode: encode_response, decode: decode_response },
);
/// Maximum size of the lines in one response.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// The severity of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Level {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

impl Level {
    pub(super) fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "error" => Self::Error,
            "warn" => Self::Warn,
            "info" => Self::Info,
            "debug" => Self::Debug,
            "trace" => Self::Trace,
            _ => return None,
        })
    }
}

impl From<Level> for tracing::Level {
    fn from(level: Level) -> Self {
        match level {
            Level::Error => Self::ERROR,
            Level::Warn => Self::WARN,
            Level::Info => Self::INFO,
            Level::Debug => Self::DEBUG,
            Level::Trace => Self::TRACE,
        }
    }
}

/// Selects the lines that a client wants.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Filter {
    pub(super) level: Level,
    /// Earliest timestamp, in the format of log timestamps.
    pub(super) since: Option<String>,
    pub(super) request_id: Option<String>,
}

/// A request for a member's log lines.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LogRequest {
    #[serde(flatten)]
    filter: Filter,
    /// The position after which to read: the process ID and the number of the next line.
    after: Option<(u64, u64)>,
    lines_max: usize,
}

/// The first line of a response.
#[derive(Debug, Serialize, Deserialize)]
struct ResponseHeader {
    position: (u64, u64),
    missed: u64,
}

impl LogRequest {
    /// Requests the lines after `after`, or the most recent lines.
    pub(super) fn new(filter: &Filter, after: Option<LogPosition>, lines_max: usize) -> Self {
        let after = after.map(|it| (it.process_started_us, it.next_line));
        Self { filter: filter.clone(), after, lines_max }
    }
}

/// Handles a request using the lines in `recent_logs`.
pub(crate) fn handle_request(recent_logs: &RecentLogs, request: LogRequest) -> LogSelection {
    let LogRequest { filter, after, lines_max } = request;
    recent_logs.select(&LogQuery {
        after: after
            .map(|(process, next)| LogPosition { process_started_us: process, next_line: next }),
        level: filter.level.into(),
        since: filter.since.as_deref(),
        request_id: filter.request_id.as_deref(),
        lines_max,
        bytes_max: RESPONSE_BYTES_MAX,
    })
}

fn encode_response(selection: &LogSelection) -> Result<Bytes, String> {
    let LogSelection { ref lines, position, missed } = *selection;
    let header =
        ResponseHeader { position: (position.process_started_us, position.next_line), missed };
    let mut response = serde_json::to_string(&header).map_err(|error| error.to_string())?;
    response.reserve(lines.len() + 1);
    response.push('\n');
    response.push_str(lines);
    Ok(response.into())
}

fn decode_response(response: Bytes) -> Result<LogSelection, String> {
    let invalid = |reason: String| format!("invalid response: {reason}");
    let text = std::str::from_utf8(&response).map_err(|error| invalid(error.to_string()))?;
    let (header, lines) =
        text.split_once('\n').ok_or_else(|| invalid("missing header line".to_owned()))?;
    let ResponseHeader { position: (process, next), missed } =
        serde_json::from_str(header).map_err(|error| invalid(error.to_string()))?;
    Ok(LogSelection {
        lines: lines.to_owned(),
        position: LogPosition { process_started_us: process, next_line: next },
        missed,
    })
}
