//! Describes the machine that a benchmark runs on: CPU count, kernel and disk sync latency.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// Number of writes in the disk benchmark.
const SYNCS: usize = 200;
/// Size of each write, roughly that of a log entry with a 256-byte value.
const SYNC_BYTES: usize = 300;

/// Describes the system, and the measured sync latency of the disk that contains `directory`.
///
/// # Errors
/// The system information is unavailable, or the disk is not writable.
pub fn describe(directory: &Path) -> Result<String> {
    let canonical = directory.canonicalize().context("resolve the data directory")?;
    let uname = rustix::system::uname();
    let mut latencies =
        measure_syncs(&directory.join("sync")).context("measure disk sync latency")?;
    latencies.sort_unstable();
    let average = latencies.iter().sum::<Duration>() / u32::try_from(SYNCS)?;
    let [average, p99] =
        [average, latencies[SYNCS * 99 / 100]].map(|latency| latency.as_secs_f64() * 1e3);
    Ok(format!(
        "machine: {} cores, {} {}, data on {}\n\
         disk: {SYNC_BYTES} bytes + fdatasync, {SYNCS} times: average {average:.3} ms, p99 \
         {p99:.3} ms",
        std::thread::available_parallelism().context("get the CPU count")?,
        uname.sysname().to_string_lossy(),
        uname.release().to_string_lossy(),
        hearthdb_sys::describe_mount(&canonical).unwrap_or_else(|error| error.to_string()),
    ))
}

fn measure_syncs(path: &Path) -> Result<Vec<Duration>> {
    let mut file = File::create(path)?;
    let record = [0x5a; SYNC_BYTES];
    let mut latencies = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        let started = Instant::now();
        file.write_all(&record)?;
        file.sync_data()?;
        latencies.push(started.elapsed());
    }
    std::fs::remove_file(path)?;
    Ok(latencies)
}
