//! Prints the summary of a backup.

use std::time::{Duration, UNIX_EPOCH};

use hearth_client::backup::Header;
use hearthdb_model::terminal::escape_line;

use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_size;

/// Prints the backup header, either one field per line or as JSON.
pub(crate) fn print_header(header: &Header, output: &mut Output<'_>) -> Result<(), Failure> {
    if output.format == Format::Json {
        return output.json(header);
    }
    let fields = [
        ("cluster", header.cluster_id.clone()),
        ("node", header.node.clone()),
        ("version", header.hearth.clone()),
        ("feature level", format_level(header)),
        ("taken", format_taken(header)),
        ("revision", header.revision.to_string()),
        ("term", header.term.to_string()),
        ("keys", header.keys.to_string()),
        ("age lists", header.names.to_string()),
        ("data", format_size(header.data_bytes)),
        ("state hash", header.state_hash.clone()),
    ];
    fields
        .iter()
        .try_for_each(|(name, value)| output.line(&format!("{name}: {}", escape_line(value))))?;
    omitted_lines(header).iter().try_for_each(|line| output.line(line))
}

/// Formats the feature level, which releases up to 0.6.0 do not record.
pub(crate) fn format_level(header: &Header) -> String {
    header.feature_level.map_or_else(|| "-".to_owned(), |level| level.to_string())
}

/// Formats the time at which the backup was taken.
pub(crate) fn format_taken(header: &Header) -> String {
    let time = UNIX_EPOCH.checked_add(Duration::from_millis(header.taken_ms()));
    time.map_or_else(|| "-".to_owned(), |it| humantime::format_rfc3339_seconds(it).to_string())
}

/// Returns one line for each omitted key that the header names, and one for the others.
pub(crate) fn omitted_lines(header: &Header) -> Vec<String> {
    let named = header.omitted.iter().map(|key| escape_line(key));
    let mut lines: Vec<_> = named.map(|key| format!("omitted: {key}")).collect();
    if let more @ 1.. = header.omitted_keys.saturating_sub(lines.len() as u64) {
        let node = escape_line(&header.node);
        lines.push(format!("omitted: {more} more, named in the log of {node}"));
    }
    lines
}
