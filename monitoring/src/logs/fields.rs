//! The fields of an event or span, captured once and rendered in any format.

use std::error::Error;
use std::fmt::{self, Write};

use serde_json::{Number, Value};
use tracing::field::{Field, Visit};

/// Maximum length of a field value in bytes. Longer values are truncated and marked with `…`.
///
/// This limits the size of a line, since `tracing` allows 32 fields per event. The queue itself
/// limits only the number of lines.
pub const FIELD_BYTES_MAX: usize = 8 * 1024;

/// Captured fields with unique names, in the order in which they were first recorded.
///
/// Values are booleans, numbers or strings. Anything recorded through `Display` or `Debug` is a
/// string.
#[derive(Debug, Default)]
pub(super) struct Fields(Vec<(&'static str, Value)>);

impl Fields {
    /// Adds a field, or replaces its value if a span records it again.
    fn set(&mut self, field: &Field, value: impl Into<Value>) {
        // Without the raw identifier prefix, `r#type` becomes `type`.
        let (name, value) = (field.name().trim_start_matches("r#"), value.into());
        match self.0.iter_mut().find(|(existing, _)| *existing == name) {
            Some((_, old)) => *old = value,
            None => self.0.push((name, value)),
        }
    }

    /// Adds the fields of `outer` that are not already set, so that the inner scope takes
    /// precedence.
    pub(super) fn inherit(&mut self, outer: &Fields) {
        outer.iter().for_each(|(name, value)| self.set_default(name, value));
    }

    /// Adds a field unless it is already set.
    pub(super) fn set_default(&mut self, name: &'static str, value: &Value) {
        if !self.0.iter().any(|(existing, _)| *existing == name) {
            self.0.push((name, value.clone()));
        }
    }

    /// Removes a field and returns it.
    pub(super) fn take(&mut self, name: &str) -> Option<Value> {
        let index = self.0.iter().position(|(existing, _)| *existing == name)?;
        Some(self.0.remove(index).1)
    }

    /// Removes the fields whose names begin with `prefix`.
    pub(super) fn drop_prefixed(&mut self, prefix: &str) {
        self.0.retain(|(name, _)| !name.starts_with(prefix));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&'static str, &Value)> {
        self.0.iter().map(|(name, value)| (*name, value))
    }
}

impl Visit for Fields {
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.set(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        // JSON has no NaN and no infinities.
        let number = Number::from_f64(value).map(Value::Number);
        self.set(field, number.unwrap_or_else(|| value.to_string().into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.set(field, render_truncated(format_args!("{value}")));
    }

    /// Records an error with its chain of causes: `outer: inner: innermost`.
    fn record_error(&mut self, field: &Field, error: &(dyn Error + 'static)) {
        self.set(field, render_truncated(format_args!("{}", ErrorChain(error))));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.set(field, render_truncated(format_args!("{value:?}")));
    }
}

/// An error and its sources, joined by colons.
struct ErrorChain<'a>(&'a (dyn Error + 'static));

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        let mut source = self.0.source();
        while let Some(error) = source {
            write!(f, ": {error}")?;
            source = error.source();
        }
        Ok(())
    }
}

/// Renders `text`, truncated to [`FIELD_BYTES_MAX`].
fn render_truncated(text: fmt::Arguments<'_>) -> String {
    struct TruncatingWriter(String);
    impl Write for TruncatingWriter {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            let remaining = FIELD_BYTES_MAX - self.0.len();
            if part.len() <= remaining {
                self.0.push_str(part);
                return Ok(());
            }
            self.0.push_str(&part[..part.floor_char_boundary(remaining)]);
            // Abort formatting, because rendering the rest would waste time.
            Err(fmt::Error)
        }
    }
    let mut writer = TruncatingWriter(String::new());
    // An error means either truncation or a failure in the value's own formatting. Both leave
    // partial text.
    if writer.write_fmt(text).is_err() {
        writer.0.push('…');
    }
    writer.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_long_values_at_char_boundary() {
        let text = "é".repeat(FIELD_BYTES_MAX);
        let rendered = render_truncated(format_args!("x{text}"));
        assert!(rendered.len() <= FIELD_BYTES_MAX + '…'.len_utf8());
        assert!(rendered.ends_with("é…"));
        assert_eq!(
            render_truncated(format_args!("{}", "x".repeat(FIELD_BYTES_MAX))).len(),
            FIELD_BYTES_MAX
        );
    }
}
