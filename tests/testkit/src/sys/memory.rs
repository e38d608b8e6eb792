//! Simulates faulty RAM by flipping bits in the memory of another process.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use procfs::process::{MMPermissions, Process};

/// Number of bytes to read and search at a time.
const CHUNK_BYTES: usize = 256 * 1024;

/// Flips the lowest bit of the first byte of every occurrence of `pattern` in the writable memory
/// of process `pid`. Returns the number of occurrences. The process must not modify them
/// concurrently.
///
/// # Errors
/// The pattern is not found, or the kernel denies access. The process must be a child of this
/// process.
pub(crate) fn flip_memory(pid: i32, pattern: &[u8]) -> Result<usize> {
    let maps = Process::new(pid)?.maps()?;
    let writable =
        maps.iter().filter(|map| map.perms.contains(MMPermissions::READ | MMPermissions::WRITE));
    let path = format!("/proc/{pid}/mem");
    let memory = OpenOptions::new().read(true).write(true).open(&path).context(path)?;
    let mut flipped = 0;
    for (start, end) in writable.map(|map| map.address) {
        for from in (start..end).step_by(CHUNK_BYTES) {
            for at in find(&memory, from, end, pattern) {
                memory
                    .write_all_at(&[pattern[0] ^ 1], at)
                    .context("write to the process memory")?;
                flipped += 1;
            }
        }
    }
    ensure!(flipped > 0, "pattern not found in the memory of process {pid}");
    Ok(flipped)
}

/// Returns the addresses of all matches that start within one chunk after `from`.
fn find(memory: &File, from: u64, end: u64, pattern: &[u8]) -> Vec<u64> {
    static ZEROS: [u8; 2 * CHUNK_BYTES] = [0; 2 * CHUNK_BYTES];
    let read_bytes = CHUNK_BYTES + pattern.len() - 1;
    let mut chunk = vec![0; read_bytes.min(usize::try_from(end - from).unwrap_or(read_bytes))];
    // Some regions, such as device mappings, cannot be read. Most other memory was never written,
    // and comparing it with zeros is much faster than searching it.
    if memory.read_exact_at(&mut chunk, from).is_err() || chunk == ZEROS[..chunk.len()] {
        return Vec::new();
    }
    let windows = chunk.windows(pattern.len()).enumerate();
    windows.filter(|(_, window)| *window == pattern).map(|(at, _)| from + at as u64).collect()
}
