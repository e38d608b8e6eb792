//! Reads command input from files and stdin.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use hearthdb_api::text::file::read_text;

use crate::support::failure::Failure;

/// Maximum input size. It is above every server limit and only prevents an oversized file or
/// unbounded stdin from exhausting memory. The server enforces the actual limits.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// Reads a file, or stdin for `-`. Blocking is fine because nothing else runs concurrently.
pub(crate) fn read_input(path: &Path) -> Result<Vec<u8>, Failure> {
    if path.as_os_str() == "-" {
        return read_bounded(io::stdin(), "stdin");
    }
    let name = path.display().to_string();
    let file = File::open(path).map_err(|error| Failure::file("open", path, error))?;
    read_bounded(file, &name)
}

/// Like [`read_input`], for text.
pub(crate) fn read_text_input(path: &Path) -> Result<String, Failure> {
    let name = if path.as_os_str() == "-" { Path::new("stdin") } else { path };
    read_text(&read_input(path)?[..], u64::MAX).map_err(|error| Failure::file("read", name, error))
}

/// Reads `reader` to the end. Fails if the input exceeds `INPUT_BYTES_MAX`.
fn read_bounded(reader: impl Read, name: &str) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = reader
        .take(INPUT_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::Failed(format!("cannot read {name}: {error}")))?;
    if read as u64 > INPUT_BYTES_MAX {
        return Err(Failure::Failed(format!(
            "{name} exceeds the maximum input size of {INPUT_BYTES_MAX} bytes"
        )));
    }
    Ok(bytes)
}
