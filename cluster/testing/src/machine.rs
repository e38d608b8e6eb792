//! Describes the machine that a benchmark runs on: CPU count, kernel and disk sync latency.

use std::fmt;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::sys;

/// Number of writes in the disk benchmark.
const SYNCS: usize = 200;
/// Size of each write, roughly that of a log entry with a 256-byte value.
const SYNC_BYTES: usize = 300;

/// A description of the machine, including its measured disk sync latency.
#[derive(Clone, Debug)]
pub struct Machine {
    cores: usize,
    kernel: String,
    file_system: String,
    sync_average: Duration,
    sync_p99: Duration,
}

/// Collects system information and measures the sync latency of the disk that contains `directory`.
///
/// # Errors
/// The system information is unavailable, or the disk is not writable.
pub fn describe(directory: &Path) -> Result<Machine> {
    let canonical = directory
        .canonicalize()
        .context("resolve the data directory")?;
    let uname = rustix::system::uname();
    let mut latencies =
        measure_syncs(&directory.join("sync")).context("measure disk sync latency")?;
    latencies.sort_unstable();
    let average =
        latencies.iter().sum::<Duration>() / u32::try_from(latencies.len()).unwrap_or(u32::MAX);
    Ok(Machine {
        cores: std::thread::available_parallelism()
            .context("get the CPU count")?
            .get(),
        kernel: format!(
            "{} {}",
            uname.sysname().to_string_lossy(),
            uname.release().to_string_lossy()
        ),
        file_system: sys::describe_file_system(&canonical)?,
        sync_average: average,
        sync_p99: latencies[latencies.len() * 99 / 100],
    })
}

impl Machine {
    /// Returns the description as JSON.
    pub fn to_json(&self) -> Value {
        json!({
            "cores": self.cores,
            "kernel": self.kernel,
            "file_system": self.file_system,
            "fdatasync_average_ms": self.sync_average.as_secs_f64() * 1e3,
            "fdatasync_p99_ms": self.sync_p99.as_secs_f64() * 1e3,
        })
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "machine: {} cores, {}, data on {}",
            self.cores, self.kernel, self.file_system
        )?;
        let [average, p99] =
            [self.sync_average, self.sync_p99].map(|latency| latency.as_secs_f64() * 1e3);
        write!(
            out,
            "disk: {SYNC_BYTES} bytes + fdatasync, {SYNCS} times: average {average:.3} ms, p99 \
             {p99:.3} ms"
        )
    }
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
