//! The program that `/local_program` runs, and its limits.

use std::path::PathBuf;
use std::time::Duration;

use crate::pool::PoolConfig;

/// Number of file descriptors that a running program needs: its error pipe and its exit notifier.
pub const DESCRIPTORS_PER_RUN: usize = 1 + hearthdb_sys::EXIT_NOTIFIER_FDS;
/// Number of further descriptors for a run with input: the pipes of its input and output.
pub const DESCRIPTORS_PER_INPUT: usize = 2;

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
    /// `compute.local_program.timeout`: maximum run time before the process group is terminated,
    /// excluding time spent in the queue.
    pub timeout: Duration,
    /// `compute.local_program.running_max`: maximum number of concurrent runs, at least 1.
    pub running_max: usize,
    /// `compute.local_program.queue_max`: maximum number of queued requests. Further requests are
    /// rejected.
    pub queue_max: usize,
    /// Maximum time that a request waits in the queue.
    pub queue_wait_max: Duration,
    /// `compute.local_program.body_bytes_max`: maximum size of a run's input, and of its output.
    pub body_bytes_max: usize,
    /// Maximum size of all inputs and outputs together, at least twice `body_bytes_max`.
    pub buffer_bytes_max: usize,
    /// `compute.local_program.memory_bytes_max`: maximum writable memory per process.
    pub memory_bytes_max: u64,
    /// Maximum number of open file descriptors per process.
    pub files_max: u64,
    /// `compute.local_program.file_bytes_max`: maximum size of a file that the program writes.
    pub file_bytes_max: u64,
    /// `compute.local_program.pool` and its limits.
    pub pool: PoolConfig,
}

impl LocalProgramConfig {
    /// Returns the maximum number of concurrent runs that fill the pool: a quarter of
    /// `running_max` or one, limited by the pool size.
    pub fn precompute_runs_max(&self) -> usize {
        (self.running_max / 4).max(1).min(self.pool.size)
    }
}
