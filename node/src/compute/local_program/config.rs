//! The program that `/local_program` runs, and its limits.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::compute::pool::PoolConfig;

/// The program and its limits. Nothing here comes from a request.
#[derive(Debug, Clone)]
pub struct LocalProgramConfig {
    /// `compute.local_program.path`: absolute path of the executable. No shell or search path is
    /// used.
    pub program: PathBuf,
    /// `compute.local_program.args`: the arguments, excluding the program name.
    pub args: Vec<String>,
    /// `compute.local_program.env`: the complete environment, as names and values.
    pub env: Vec<(String, String)>,
    /// `compute.local_program.working_dir`: absolute path of the working directory.
    pub working_dir: PathBuf,
    /// `compute.local_program.timeout`: maximum run time before the process group is killed,
    /// excluding time spent in the queue.
    pub timeout: Duration,
    /// `compute.local_program.running_max`: maximum number of concurrent runs, at least 1.
    pub running_max: usize,
    /// `compute.local_program.queue_max`: maximum number of queued requests. Further requests are
    /// rejected.
    pub queue_max: usize,
    /// Maximum output retained for the log, at least 1.
    /// The rest is read and discarded. A program that writes 1024 times this much is killed.
    pub output_bytes_max: usize,
    /// `compute.local_program.memory_bytes_max`: maximum writable memory per process.
    pub memory_bytes_max: u64,
    /// `compute.local_program.files_max`: maximum number of open file descriptors per process.
    pub files_max: u64,
    /// `compute.local_program.file_bytes_max`: maximum size of a file that the program writes.
    pub file_bytes_max: u64,
    /// `compute.local_program.pool` and its limits.
    pub pool: PoolConfig,
}

impl LocalProgramConfig {
    /// The default `timeout`.
    pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

    /// Maximum total of running and queued requests that a semaphore supports, far above any
    /// practical value.
    const PERMITS_MAX: usize = tokio::sync::Semaphore::MAX_PERMITS;

    /// Returns the maximum number of concurrent runs that fill the pool: a quarter of
    /// `running_max`, limited by the pool size. Half of the run permits are always reserved for
    /// requests.
    pub fn precompute_runs_max(&self) -> usize {
        (self.running_max / 4).min(self.pool.size)
    }

    /// Validates everything that does not depend on the file system, because the program may be
    /// installed later.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check_absolute("compute.local_program.path", &self.program)?;
        check_absolute("compute.local_program.working_dir", &self.working_dir)?;
        for arg in &self.args {
            if arg.contains('\0') {
                return Err(ConfigError::new(
                    "compute.local_program.args",
                    "an argument contains a NUL byte",
                ));
            }
        }
        for (name, value) in &self.env {
            if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
                let reason = format!(
                    "{name:?} is not a valid variable name, or its value contains a NUL byte"
                );
                return Err(ConfigError::new("compute.local_program.env", reason));
            }
        }
        if self.timeout.is_zero() {
            return Err(ConfigError::new(
                "compute.local_program.timeout",
                "must be greater than zero",
            ));
        }
        if self.running_max == 0 {
            return Err(ConfigError::new(
                "compute.local_program.running_max",
                "must be greater than zero",
            ));
        }
        if self.running_max.saturating_add(self.queue_max) > Self::PERMITS_MAX {
            return Err(ConfigError::new(
                "compute.local_program.queue_max",
                format!(
                    "{} is too large: its sum with running_max must be at most {}",
                    self.queue_max,
                    Self::PERMITS_MAX
                ),
            ));
        }
        if self.pool.size > 0 && self.precompute_runs_max() == 0 {
            let reason = format!(
                "requires running_max to be at least 4, but it is {}",
                self.running_max
            );
            return Err(ConfigError::new("compute.local_program.pool", reason));
        }
        Ok(())
    }
}

fn check_absolute(key: &'static str, path: &Path) -> Result<(), ConfigError> {
    if path.is_absolute() && !path.as_os_str().as_encoded_bytes().contains(&0) {
        return Ok(());
    }
    Err(ConfigError::new(
        key,
        format!("{} is not an absolute path", path.display()),
    ))
}

/// An invalid setting.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct ConfigError {
    /// The name of the setting.
    pub key: &'static str,
    /// The reason why its value is invalid.
    pub reason: String,
}

impl ConfigError {
    fn new(key: &'static str, reason: impl Into<String>) -> Self {
        Self {
            key,
            reason: reason.into(),
        }
    }
}
