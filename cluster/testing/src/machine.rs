//! What everything measured here depends on: the processors, the kernel, and how long the disk takes
//! to make a write durable.

use std::fmt;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::sys;

/// Writes of the disk's measurement.
const SYNCS: usize = 200;
/// Bytes of each: about a log entry with a value of 256 bytes.
const SYNC_BYTES: usize = 300;

/// The machine, with the disk measured.
#[derive(Clone, Debug)]
pub struct Machine {
    cores: usize,
    kernel: String,
    file_system: String,
    sync_average: Duration,
    sync_p99: Duration,
}

/// Looks at the machine and measures the disk that holds `directory`.
///
/// # Errors
/// When the kernel does not tell, or the disk cannot be written.
pub fn describe(directory: &Path) -> Result<Machine> {
    let real = directory.canonicalize().context("resolve the data directory")?;
    let uname = rustix::system::uname();
    let mut took = measure_syncs(&directory.join("sync")).context("measure the disk")?;
    took.sort_unstable();
    let average = took.iter().sum::<Duration>() / u32::try_from(took.len()).unwrap_or(u32::MAX);
    Ok(Machine {
        cores: std::thread::available_parallelism().context("count the processors")?.get(),
        kernel: format!("{} {}", uname.sysname().to_string_lossy(), uname.release().to_string_lossy()),
        file_system: sys::describe_file_system(&real)?,
        sync_average: average,
        sync_p99: took[took.len() * 99 / 100],
    })
}

impl Machine {
    /// The same for programs.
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
        writeln!(out, "machine: {} cores, {}, data on {}", self.cores, self.kernel, self.file_system)?;
        let [average, p99] = [self.sync_average, self.sync_p99].map(|took| took.as_secs_f64() * 1e3);
        write!(
            out,
            "disk: {SYNC_BYTES} bytes + fdatasync, {SYNCS} times: average {average:.3} ms, p99 {p99:.3} ms"
        )
    }
}

fn measure_syncs(path: &Path) -> Result<Vec<Duration>> {
    let mut file = File::create(path)?;
    let record = [0x5a; SYNC_BYTES];
    let mut took = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        let began = Instant::now();
        file.write_all(&record)?;
        file.sync_data()?;
        took.push(began.elapsed());
    }
    std::fs::remove_file(path)?;
    Ok(took)
}
