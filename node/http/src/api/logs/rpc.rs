//! The request and response with which members fetch each other's log lines. Both use JSON so that
//! later versions can add fields. A response is one header line followed by the log lines,
//! verbatim.

use bytes::Bytes;
use hearthdb_monitoring::logs::recent::{LogPosition, LogQuery, LogSelection, RecentLogs};
use serde::{Deserialize, Serialize};

/// The topic of log requests between members.
pub const TOPIC: &str = "logs";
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
struct LogRequest {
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

/// Encodes a request for the lines after `after`, or for the most recent lines.
pub(super) fn encode_request(
    filter: &Filter,
    after: Option<LogPosition>,
    lines_max: usize,
) -> Result<Bytes, String> {
    let after = after.map(|it| (it.process_started_us, it.next_line));
    let request = LogRequest { filter: filter.clone(), after, lines_max };
    serde_json::to_vec(&request).map(Into::into).map_err(|error| error.to_string())
}

/// Handles a request using the lines in `recent_logs`.
///
/// # Errors
/// Fails if the request is malformed.
pub(crate) fn handle_request(recent_logs: &RecentLogs, request: &[u8]) -> Result<Bytes, String> {
    let LogRequest { filter, after, lines_max } =
        serde_json::from_slice(request).map_err(|error| format!("invalid log request: {error}"))?;
    let LogSelection { lines, position, missed } = recent_logs.select(&LogQuery {
        after: after
            .map(|(process, next)| LogPosition { process_started_us: process, next_line: next }),
        level: filter.level.into(),
        since: filter.since.as_deref(),
        request_id: filter.request_id.as_deref(),
        lines_max,
        bytes_max: RESPONSE_BYTES_MAX,
    });
    let header =
        ResponseHeader { position: (position.process_started_us, position.next_line), missed };
    let mut response = serde_json::to_string(&header).map_err(|error| error.to_string())?;
    response.reserve(lines.len() + 1);
    response.push('\n');
    response.push_str(&lines);
    Ok(response.into())
}

/// Decodes a response.
///
/// # Errors
/// Fails if the response is malformed.
pub(super) fn decode_response(response: &[u8]) -> Result<LogSelection, String> {
    let invalid = |reason: String| format!("invalid response: {reason}");
    let text = std::str::from_utf8(response).map_err(|error| invalid(error.to_string()))?;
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
