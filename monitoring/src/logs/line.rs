//! Renders an event as one line: JSON for collectors or text for humans.
//!
//! tracing-subscriber's formatters (0.3) lack these behaviours. The tests are in parentheses.
//!
//! - Text escapes line breaks, so input cannot forge a line, and JSON includes an error's causes
//!   (`event_is_one_line_and_error_includes_causes`).
//! - Span fields such as `request_id` are top-level keys, not nested under `span`
//!   (`inherits_span_fields_with_innermost_first`).
//! - Every line names the node, and no key appears twice (`field_cannot_override_reserved_key`).
//! - Values have a size limit (`truncates_long_values_at_char_boundary`).

use std::fmt::Write;

use console::Style;
use hearthdb_model::terminal::escape_line;
use serde_json::Value;
use tracing::Level;

use super::fields::Fields;

/// The keys that every JSON line has. A field with one of these names is written as `field_<name>`
/// to avoid duplicate keys.
const RESERVED_KEYS: [&str; 4] = ["timestamp", "level", "target", "node"];

const DIM: Style = Style::new().dim();

/// The contents of one log line.
pub(super) struct Line<'a> {
    /// RFC 3339, UTC, microseconds.
    pub(super) timestamp: &'a str,
    pub(super) level: Level,
    /// The module path, or the event's explicit target.
    pub(super) target: &'a str,
    /// The configured name of the node.
    pub(super) node: &'a str,
    /// The fields of the event and its enclosing spans, including the message.
    pub(super) fields: &'a Fields,
}

impl Line<'_> {
    /// Renders the line as a flat JSON object followed by a newline.
    pub(super) fn render_json(&self) -> String {
        let mut out = String::with_capacity(256);
        // Writing to a `String` cannot fail, and the `Display` output of a `Value` is JSON.
        let _ = write!(out, "{{\"timestamp\":\"{}\",\"level\":\"{}\"", self.timestamp, self.level);
        push_json_field(&mut out, "target", &self.target.into());
        push_json_field(&mut out, "node", &self.node.into());
        for (name, value) in self.fields.iter() {
            if RESERVED_KEYS.contains(&name) {
                push_json_field(&mut out, &format!("field_{name}"), value);
            } else {
                push_json_field(&mut out, name, value);
            }
        }
        // JSON allows some control characters in a string.
        escape_line(&out) + "}\n"
    }

    /// Renders the line as `timestamp LEVEL node target: message name=value …` followed by a
    /// newline.
    pub(super) fn render_text(&self, colour: bool) -> String {
        let mut out = String::with_capacity(256);
        let paint = |style: Style, text: String| style.force_styling(colour).apply_to(text);
        // Writing to a `String` cannot fail.
        let _ = write!(
            out,
            "{} {} {} {}",
            paint(DIM, self.timestamp.to_owned()),
            paint(level_style(self.level), format!("{:>5}", self.level.as_str())),
            paint(Style::new().bold(), self.node.to_owned()),
            paint(DIM, format!("{}:", self.target))
        );
        for (name, value) in self.fields.iter() {
            out.push(' ');
            if name != "message" {
                let _ = write!(out, "{}", paint(DIM, format!("{name}=")));
            }
            push_text(&mut out, value, name != "message");
        }
        out.push('\n');
        out
    }
}

fn level_style(level: Level) -> Style {
    match level {
        Level::ERROR => Style::new().red(),
        Level::WARN => Style::new().yellow(),
        Level::INFO => Style::new().green(),
        Level::DEBUG => Style::new().blue(),
        Level::TRACE => DIM,
    }
}

/// Appends `,"name":value`.
fn push_json_field(out: &mut String, name: &str, value: &Value) {
    // Escape the name, which can be any string literal: `info!("my \"key\"" = 1)`.
    let _ = write!(out, ",{}:{value}", Value::from(name));
}

/// Appends a human-readable value. Quotes it if it would be ambiguous, and always escapes control
/// characters.
fn push_text(out: &mut String, value: &Value, quote: bool) {
    let Value::String(text) = value else {
        out.push_str(&escape_line(&value.to_string()));
        return;
    };
    if quote && (text.is_empty() || text.contains([' ', '"', '='])) {
        let _ = write!(out, "{text:?}");
        return;
    }
    out.push_str(&escape_line(text));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_and_quotes_text_values() {
        let table = [
            ("plain", true, "plain"),
            ("two words", true, "\"two words\""),
            ("two words", false, "two words"),
            ("", true, "\"\""),
            ("a=b", true, "\"a=b\""),
            ("forged\n2026", false, "forged\\n2026"),
            ("\u{1b}[2J\u{202e}", true, "\\u001b[2J\\u202e"),
        ];
        for (text, quote, expected) in table {
            let mut out = String::new();
            push_text(&mut out, &text.into(), quote);
            assert_eq!(out, expected);
        }
    }
}
