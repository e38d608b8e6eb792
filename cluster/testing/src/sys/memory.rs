//! Memory that changes by itself, as a failing chip's does: bits of a running process are flipped from outside.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};

/// Bytes that are read and searched at once.
const CHUNK_BYTES: usize = 256 * 1024;

/// Flips the lowest bit of the first byte of every copy of `pattern` in the memory of process `pid` that it may write to.
/// Gives how many there were. Nothing in the process may change them meanwhile.
///
/// # Errors
/// When there is no copy, or the kernel does not allow it: the process must be a child of this one.
pub(crate) fn flip_memory(pid: i32, pattern: &[u8]) -> Result<usize> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).context("the map of its memory")?;
    let path = format!("/proc/{pid}/mem");
    let memory = OpenOptions::new().read(true).write(true).open(&path).context(path)?;
    let mut flipped = 0;
    for (start, end) in maps.lines().filter_map(writable) {
        for from in (start..end).step_by(CHUNK_BYTES) {
            for at in find(&memory, from, end, pattern) {
                memory.write_all_at(&[pattern[0] ^ 1], at).context("write to its memory")?;
                flipped += 1;
            }
        }
    }
    ensure!(flipped > 0, "process {pid} has no copy of the pattern");
    Ok(flipped)
}

/// Where a line of `/proc/PID/maps` begins and ends, if the process may write there.
fn writable(line: &str) -> Option<(u64, u64)> {
    let (range, rest) = line.split_once(' ')?;
    let (start, end) = range.split_once('-')?;
    let address = |text| u64::from_str_radix(text, 16).ok();
    rest.starts_with("rw").then_some((address(start)?, address(end)?))
}

/// The addresses of the copies that begin within one chunk behind `from`.
fn find(memory: &File, from: u64, end: u64, pattern: &[u8]) -> Vec<u64> {
    static ZEROS: [u8; 2 * CHUNK_BYTES] = [0; 2 * CHUNK_BYTES];
    let wanted = CHUNK_BYTES + pattern.len() - 1;
    let mut chunk = vec![0; wanted.min(usize::try_from(end - from).unwrap_or(wanted))];
    // Some regions cannot be read, such as those of devices. Most of the others was never written to: comparing is much
    // faster than searching.
    if memory.read_exact_at(&mut chunk, from).is_err() || chunk == ZEROS[..chunk.len()] {
        return Vec::new();
    }
    let places = chunk.windows(pattern.len()).enumerate();
    places.filter(|(_, window)| *window == pattern).map(|(at, _)| from + at as u64).collect()
}
