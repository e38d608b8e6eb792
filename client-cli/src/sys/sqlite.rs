//! The call of SQLite that rusqlite does not wrap.

use std::ffi::CString;

/// Returns whether `sql` ends with a semicolon that is not within a string or a comment. Text with a NUL
/// can never be completed, so it counts as complete.
#[allow(unsafe_code, reason = "there is no safe wrapper")]
pub(crate) fn is_complete(sql: &str) -> bool {
    // SQLite 3.55 takes a final `--` comment for incomplete until its line ends.
    let Ok(sql) = CString::new(format!("{sql}\n")) else { return true };
    // SAFETY: the call only reads the string, which outlives it.
    unsafe { rusqlite::ffi::sqlite3_complete(sql.as_ptr()) != 0 }
}
