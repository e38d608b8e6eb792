//! `hearth logs`

use std::pin::pin;
use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::logs::{LogEvent, LogLine, LogsOptions};
use hearthdb_api::text::colours::node_style;
use serde_json::Value;

use crate::support::duration;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output, PLAIN, RED, YELLOW};

/// The server's largest limit, and the default where a person reads the lines.
const LINES_MAX: u64 = 10_000;
const TERMINAL_LINES: u64 = 1000;
/// Fields that have a fixed position in a formatted line.
const FIXED_FIELDS: [&str; 5] = ["timestamp", "level", "node", "target", "message"];

/// Shows the recent log lines of all nodes, merged by time. One node collects the logs and reports
/// each member that it cannot reach.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Nodes keep only their most recent lines in memory (log.recent_lines_max). Older \
        lines are in their log files or in Loki.\n\
        With --follow, the command switches to another node if one becomes unavailable, and \
        prints a note to stderr. Exits with code 0 after Ctrl-C.\n\
        With -o json, records are printed as the nodes wrote them. A record with an \
        \"unreachable\" field gives the reason that a node's logs are missing. A record with a \
        \"missed\" field gives the number of lines lost."
)]
pub struct Logs {
    /// Keep printing new lines as they are logged
    #[arg(short, long)]
    pub follow: bool,
    /// Minimum log level
    #[arg(long, value_name = "LEVEL", value_parser = ["error", "warn", "info", "debug", "trace"])]
    pub level: Option<String>,
    /// Show only lines logged at or after this time, either relative (10m) or absolute
    /// (2026-01-31T12:00:00Z)
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Show only lines from this node
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Show only lines for this request ID, as returned in `Hearth-Request-Id`
    #[arg(long, value_name = "ID")]
    pub request_id: Option<String>,
    /// Maximum number of recent lines to show. Does not limit new lines with --follow [default: 1000
    /// on a terminal or with --follow, otherwise all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=LINES_MAX))]
    pub limit: Option<u64>,
    /// With --follow, give up if no node can be reached for this long
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::parse)]
    pub reconnect_timeout: Duration,
}

impl Logs {
    /// Prints log lines until the stream ends or Ctrl-C is pressed.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let limit_default =
            if self.follow || output.is_terminal() { TERMINAL_LINES } else { LogsOptions::ALL };
        let mut logs = client.logs(LogsOptions {
            follow: self.follow,
            node: self.node,
            level: self.level,
            since: self.since,
            request_id: self.request_id,
            limit: Some(self.limit.unwrap_or(limit_default)),
            reconnect_timeout: self.reconnect_timeout,
        });
        let (mut nodes, mut is_reconnecting) = (Vec::new(), false);
        let mut interrupted = pin!(tokio::signal::ctrl_c());
        loop {
            let event = tokio::select! {
                event = logs.next() => event?,
                signal = &mut interrupted => return Ok(signal?),
            };
            match event {
                LogEvent::Line(line) if output.format == Format::Json => output.line(&line.json)?,
                LogEvent::Line(line) => print_line(&line, &mut nodes, output)?,
                LogEvent::Opened(endpoint) if is_reconnecting => {
                    is_reconnecting = false;
                    output.note(&format!("reconnected to {endpoint}"));
                }
                LogEvent::Opened(_) => {}
                LogEvent::Disconnected { endpoint, reason } => {
                    is_reconnecting = true;
                    output.note(&format!(
                        "lost connection to {endpoint}: {reason}; trying another node"
                    ));
                }
                LogEvent::End => return Ok(()),
            }
            output.flush()?;
        }
    }
}

/// Prints a line as `TIME LEVEL NODE TARGET: MESSAGE name=value …`, like a node's text log.
/// `nodes` lists the nodes seen so far, so that each keeps its colour.
fn print_line(
    line: &LogLine,
    nodes: &mut Vec<String>,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let text = |name: &str| line.fields.get(name).and_then(Value::as_str).unwrap_or_default();
    let node = text("node");
    let index = nodes.iter().position(|known| known == node).unwrap_or_else(|| {
        nodes.push(node.to_owned());
        nodes.len() - 1
    });
    let level_style = match text("level") {
        "ERROR" => RED,
        "WARN" => YELLOW,
        _ => PLAIN,
    };
    let mut rest = format!(" {}: {}", text("target"), text("message"));
    for (name, value) in
        line.fields.iter().filter(|(name, _)| !FIXED_FIELDS.contains(&name.as_str()))
    {
        let value = match value {
            Value::String(text) if !text.is_empty() && !text.contains([' ', '"', '=']) => {
                text.clone()
            }
            // This quotes the remaining strings.
            other => other.to_string(),
        };
        rest += &format!(" {name}={value}");
    }
    output.styled_line(&[
        (PLAIN, text("timestamp")),
        (level_style, &format!(" {:>5} ", text("level"))),
        (node_style(index), node),
        (PLAIN, &rest),
    ])
}

#[cfg(test)]
mod tests {
    use hearth_client::mock_server::{Reply, StreamEnd, rejection};

    use super::{Format, LogLine, Output, print_line};
    use crate::commands::tests::Transcript;

    const LINES: &str = r#"{"timestamp":"2026-01-31T12:00:00.000001Z","level":"INFO","target":"hearth_node::node","node":"n1","message":"the store is open","node_id":1}
{"timestamp":"2026-01-31T12:00:01.000001Z","level":"ERROR","target":"hearth_raft","node":"n2","message":"one\ntwo","cause":"disk full","peer":"n1"}
{"timestamp":"2026-01-31T12:00:02.000001Z","level":"WARN","target":"hearth_node::logs","node":"n3","message":"logs are unavailable: connection refused","unreachable":"connection refused"}
"#;

    #[tokio::test]
    async fn output_matches_transcript() {
        let stream = || Reply::Stream(vec![format!("\r\n{LINES}")], StreamEnd::Close);
        let filtered = "logs --level info --since 10m --node n1 --request-id r-1 --limit 3";
        let cases = [
            (filtered, vec![stream()]),
            ("logs -o json", vec![stream()]),
            ("logs --follow", vec![stream(), rejection(400, "invalid_parameter")]),
        ];
        Transcript::check("transcripts/logs.txt", cases).await;
    }

    #[test]
    fn each_node_keeps_its_colour() {
        let mut nodes = Vec::new();
        for (node, colour) in [("n1", 36), ("n2", 33), ("n1", 36)] {
            let fields = serde_json::Map::from_iter([("node".to_owned(), node.into())]);
            let mut bytes = Vec::new();
            let mut output = Output::to_writers(Format::Table, &mut bytes, std::io::sink());
            output.coloured = true;
            print_line(&LogLine { fields, json: String::new() }, &mut nodes, &mut output).unwrap();
            drop(output);
            let text = String::from_utf8(bytes).unwrap();
            assert!(text.contains(&format!("\x1b[{colour}m{node}\x1b[0m")), "{text:?}");
        }
    }
}
