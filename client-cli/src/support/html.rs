//! Escaping and writing of HTML reports.

use std::path::Path;

use super::failure::Failure;

/// Writes a page. Also used with an empty page to check that `path` is writable.
pub(crate) fn write_page(path: &Path, page: &str) -> Result<(), Failure> {
    std::fs::write(path, page).map_err(|error| Failure::file("write", path, error))
}

pub(crate) fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
