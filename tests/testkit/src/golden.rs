//! Golden files: generated output that is checked in and compared by tests.

use std::path::Path;

use anyhow::{Context, Result, bail};

/// Compares `actual` with the file at `path`, which is relative to the repository root. With
/// `HEARTH_TRANSCRIPTS=write`, overwrites the file instead.
///
/// # Errors
///
/// Fails if the contents differ, or if the file cannot be read or written.
pub fn compare(path: &str, actual: &str) -> Result<()> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    if std::env::var("HEARTH_TRANSCRIPTS").is_ok_and(|value| value == "write") {
        return std::fs::write(file, actual).with_context(|| format!("write {path}"));
    }
    let expected = std::fs::read_to_string(file).with_context(|| format!("read {path}"))?;
    if expected != actual {
        let pairs = expected.lines().zip(actual.lines());
        let index = pairs.take_while(|(old, new)| old == new).count();
        bail!(
            "{path}:{} is out of date. Set HEARTH_TRANSCRIPTS=write to regenerate it\n-{}\n+{}",
            index + 1,
            expected.lines().nth(index).unwrap_or_default(),
            actual.lines().nth(index).unwrap_or_default(),
        );
    }
    Ok(())
}
