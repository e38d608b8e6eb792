//! `/v1/logs`: the recent log lines of all members, merged by time and served by any node.
//!
//! Each member keeps its recent lines in memory and is queried for them. Unreachable members are
//! reported in the stream.

mod follow;
pub(crate) mod rpc;

use std::sync::Arc;
use std::time::SystemTime;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use hearthdb_api::text::quantity::parse_duration;
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;
use jiff::tz::TimeZone;

use crate::api::logs::follow::{LogReader, StreamMode};
use crate::api::logs::rpc::{Filter, Level};
use crate::extract::time::parse_query_time;
use crate::openapi::errors;
use crate::response::{X_ACCEL_BUFFERING, escape_line_separators};

/// Maximum and default number of lines per request.
const LIMIT_MAX: u64 = 10_000;
const LIMIT_DEFAULT: u64 = 1_000;

errors!(LogsErrors: InvalidParameter, Overloaded);

/// Query parameters for reading logs.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct LogsQuery {
    /// `cluster` for the lines of all members, or `node` for those of the responding node only.
    #[param(pattern = "^(cluster|node)$", default = "cluster")]
    scope: Option<String>,
    /// Returns only the lines of the member with this name.
    node: Option<String>,
    /// Whether to keep streaming new lines as they are logged.
    #[param(default = false)]
    follow: Option<bool>,
    /// Minimum level: `error`, `warn`, `info`, `debug` or `trace`. Lines below `log.level` are not
    /// recorded.
    #[param(pattern = "^(error|warn|info|debug|trace)$", default = "trace")]
    level: Option<String>,
    /// Returns only lines logged at or after this time, either absolute (`2026-01-31T12:00:00Z`) or
    /// relative (`10m`).
    since: Option<String>,
    /// Returns only the lines of the request with this ID.
    request_id: Option<String>,
    /// Whether to return every line that the members have in memory. Excludes `follow` and `limit`.
    #[param(default = false)]
    all: Option<bool>,
    /// Maximum number of recent lines, of which each member supplies up to 1 MiB. Does not limit the
    /// lines streamed by `follow`.
    #[param(minimum = 1, maximum = 10_000, default = 1_000)]
    limit: Option<u64>,
}

/// Read logs
///
/// Returns the recent lines that the members keep in memory (`log.recent_lines_max`, and at most
/// 4 MiB), merged by time. Each line is a JSON object with `timestamp`, `level`,
/// `target`, `node`, `message` and any other logged fields. A line with an `unreachable` field
/// gives the reason that a node's logs are missing. A line with a `missed` field gives the number
/// of dropped lines.
///
/// With `follow`, the stream continues until the client or the node closes it. An idle stream sends
/// an empty line every 15 seconds.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/logs", tag = "cluster", operation_id = "logs",
    params(LogsQuery),
    responses(
        (
            status = 200,
            description = "The log lines. They are labelled as text if Accept includes text/plain",
            content((String = "application/x-ndjson"), (String = "text/plain")),
            headers((
                "x-accel-buffering" = String,
                description = "`no`, so that proxies do not buffer the stream"
            ))
        ),
        LogsErrors,
    ),
))]
pub async fn logs(
    State(node): State<Arc<NodeState>>,
    uri: Uri,
    request_headers: HeaderMap,
) -> Result<Response, Problem> {
    let known = ["scope", "node", "follow", "level", "since", "request_id", "all", "limit"];
    let query = Parameters::parse(&uri, &known)?;
    let member_filter = match (query.get("scope"), node.selected_member(&query)?) {
        (None | Some("cluster"), selected) => selected,
        (Some("node"), None) => Some(node.name.clone()),
        (Some("node"), Some(_)) => {
            return Err(invalid_parameter("scope and node cannot be combined. Remove one"));
        }
        (Some(other), _) => {
            return Err(invalid_parameter(format!(
                "scope: expected cluster or node, got {other:?}"
            )));
        }
    };
    let level = match query.get("level") {
        Some(name) => Level::parse(name).ok_or_else(|| {
            invalid_parameter(format!(
                "level: expected error, warn, info, debug or trace, got {name:?}"
            ))
        })?,
        None => Level::Trace,
    };
    let filter = Filter {
        level,
        since: query.get("since").map(parse_since).transpose()?,
        request_id: query.get("request_id").map(str::to_owned),
    };
    let limit = query.limit(LIMIT_DEFAULT, LIMIT_MAX)?;
    let mode = match (query.flag("all")?, query.flag("follow")?) {
        (false, false) => StreamMode::UntilNow,
        (false, true) => StreamMode::Follow,
        (true, false) if query.get("limit").is_none() => StreamMode::All,
        (true, _) => {
            return Err(invalid_parameter(
                "all cannot be combined with follow or limit. Remove one",
            ));
        }
    };

    let reader = LogReader::new(
        Arc::clone(&node),
        node.diagnostics.try_acquire()?,
        member_filter,
        filter,
        limit,
        mode,
    );
    let chunks = stream::unfold(reader, |mut reader| async move {
        reader.next_chunk().await.map(|chunk| (Ok::<_, !>(escape_line_separators(chunk)), reader))
    });
    // Browsers and client generators do not know NDJSON.
    let accept = request_headers.get(ACCEPT).and_then(|it| it.to_str().ok());
    let content_type = match accept.is_some_and(|accept| accept.contains("text/plain")) {
        true => "text/plain; charset=utf-8",
        false => "application/x-ndjson; charset=utf-8",
    };
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(content_type)),
        (X_ACCEL_BUFFERING, HeaderValue::from_static("no")),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// Parses an absolute or relative time and formats it like a log timestamp.
fn parse_since(text: &str) -> Result<String, Problem> {
    let ago = parse_duration(text).ok().and_then(|ago| SystemTime::now().checked_sub(ago));
    let time = ago
        .or_else(|| parse_query_time(text, Some(&TimeZone::UTC)).ok())
        .filter(|time| *time >= SystemTime::UNIX_EPOCH);
    let invalid_time = || {
        invalid_parameter(format!(
            "since: expected a time such as 2026-01-31T12:00:00Z or a duration such as 10m, got \
             {text:?}"
        ))
    };
    Ok(humantime::format_rfc3339_micros(time.ok_or_else(invalid_time)?).to_string())
}

#[cfg(test)]
mod tests {
    use super::parse_since;

    #[test]
    fn since_is_formatted_like_log_timestamps() {
        for text in
            ["2026-01-31T12:00:00Z", "2026-01-31 12:00:00", "2026-01-31T12:00:00.000000000Z"]
        {
            assert_eq!(parse_since(text).unwrap(), "2026-01-31T12:00:00.000000Z", "{text}");
        }
        let (before, now) = (parse_since("10m").unwrap(), parse_since("0s").unwrap());
        assert!(before < now && before.len() == now.len(), "{before} {now}");
        for text in ["", "yesterday", "10", "9999999999y", "2026-13-01T00:00:00Z"] {
            assert!(parse_since(text).is_err(), "{text}");
        }
    }
}
