//! The settings of the compute endpoints.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use hearth::settings::{Check, Settings, parse_bytes, parse_duration};
use hearthdb_compute::cpu::CpuConfig;
use hearthdb_compute::local_program::config::{
    DESCRIPTORS_PER_INPUT, DESCRIPTORS_PER_RUN, LocalProgramConfig,
};
use hearthdb_compute::pool::PoolConfig;
use hearthdb_compute::very_important_value;
use hearthdb_compute::very_important_value::LOCK_VARIABLE;

/// Default pool size for the bundled program. With a maximum result age of 10 s, this costs 1.6
/// runs per second, or 0.2% of a core.
const BUNDLED_PROGRAM_POOL_SIZE: usize = 16;
/// Maximum share of one core that each compute endpoint uses to precompute results.
const POOL_CPU_PERCENT: u32 = 10;
/// Maximum number of open file descriptors of each local program process (`RLIMIT_NOFILE`).
const PROGRAM_FILES_MAX: u64 = 256;
/// Default number of concurrent runs of the bundled program, which is tiny and may sleep.
const BUNDLED_PROGRAM_RUNNING_MAX: usize = 256;
/// The node's memory for each concurrent run of another program, by default. A full store leaves about
/// a quarter of that, which an interpreter and a few libraries need.
const MEMORY_BYTES_PER_RUN: u64 = 256 << 20;
/// Maximum time that a request waits for a run. `cluster/haproxy.cfg` and the CLI's timeout allow for it.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The inputs and outputs of all runs may take an eighth of the node's memory, up to this size.
const BUFFER_BYTES_MAX: u64 = 1 << 30;
/// Maximum of `compute.local_program.body_bytes_max`, which is the largest response that the CLI reads.
const BODY_BYTES_MAX: usize = 64 << 20;

#[derive(clap::Args)]
#[doc(hidden)]
pub struct ComputeSettings {
    /// Number of precomputed /cpu sums to keep ready. 0 computes every sum on demand
    #[arg(long, default_value_t = 10_240, value_name = "N", value_parser = parse_pool_size)]
    compute_cpu_pool: usize,
    /// Absolute path of the program that /local_program runs [default: the bundled
    /// very_important_value]
    #[arg(long, value_name = "FILE")]
    pub(crate) compute_local_program_path: Option<PathBuf>,
    /// Argument for the local program. Repeat the flag for each argument. In the environment
    /// variable, use a comma-separated list or a TOML array
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    compute_local_program_args: Vec<String>,
    /// Environment variable for the local program, whose environment is otherwise empty. Repeat
    /// the flag for each variable. In HEARTH_COMPUTE_LOCAL_PROGRAM_ENV, use a comma-separated
    /// list or a TOML array
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_variable)]
    compute_local_program_env: Vec<(String, String)>,
    /// Working directory of the local program
    #[arg(long, default_value = "/", value_name = "DIR")]
    compute_local_program_working_dir: PathBuf,
    /// Maximum run time of the local program, after which its process group gets SIGTERM, and
    /// SIGKILL two seconds later
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = parse_duration)]
    compute_local_program_timeout: Duration,
    /// Maximum number of local programs running at once. Raise it for a program that mostly sleeps
    /// [default: one per core, but at most one per 256 MiB of memory; 256 for the bundled program]
    #[arg(long, value_name = "N")]
    compute_local_program_running_max: Option<usize>,
    /// Serve POST /local_program, which passes the request's body to the program's standard input, and
    /// responds with its standard output
    #[arg(long)]
    compute_local_program_post: bool,
    /// Maximum size of the input of POST /local_program, and of its output. At most 64MiB
    #[arg(long, default_value = "16MiB", value_name = "SIZE", value_parser = parse_body_size)]
    compute_local_program_body_bytes_max: usize,
    /// Maximum number of queued /local_program requests. Further requests get 429
    #[arg(long, hide = true, default_value_t = 1024, value_name = "N")]
    compute_local_program_queue_max: usize,
    /// Maximum writable memory of each local program process (RLIMIT_DATA)
    #[arg(long, default_value = "1GiB", value_name = "SIZE", value_parser = parse_bytes)]
    compute_local_program_memory_bytes_max: u64,
    /// Maximum size of a file that the local program writes (RLIMIT_FSIZE)
    #[arg(long, default_value = "64MiB", value_name = "SIZE", value_parser = parse_bytes)]
    compute_local_program_file_bytes_max: u64,
    /// Number of precomputed exit statuses to keep ready. 0 runs the local program only on
    /// demand [default: 16 for the bundled program, 0 for any other, which may have side
    /// effects]
    #[arg(long, value_name = "N", value_parser = parse_pool_size)]
    compute_local_program_pool: Option<usize>,
}

impl Settings for ComputeSettings {
    const SECRETS: &[&str] = &["compute_local_program_args", "compute_local_program_env"];
    const TABLES: &[&str] = &["compute.local_program", "compute.cpu"];

    fn check(&mut self, check: &mut Check<'_>) {
        const PATH: &str = "compute_local_program_path";
        const RUNNING_MAX: &str = "compute_local_program_running_max";
        let program = self.compute_local_program_path.as_ref();
        let working_dir =
            ("compute_local_program_working_dir", &self.compute_local_program_working_dir);
        for (field, path) in program.map(|path| (PATH, path)).into_iter().chain([working_dir]) {
            if !path.is_absolute() || path.as_os_str().as_encoded_bytes().contains(&0) {
                check.reject(field, format!("{} is not an absolute path", path.display()));
            }
        }
        // This is not an error, because the program may be installed later.
        let defect = program.and_then(|path| match path.metadata() {
            Ok(file) if file.is_file() && file.permissions().mode() & 0o111 != 0 => None,
            Ok(_) => Some(format!("{}: is not an executable file", path.display())),
            Err(error) => Some(format!("{}: {error}", path.display())),
        });
        if let Some(defect) = defect {
            check
                .warn(PATH, defect + "; /local_program returns 502 until the program is installed");
        }
        if self.compute_local_program_args.iter().any(|arg| arg.contains('\0')) {
            check.reject("compute_local_program_args", "an argument contains a NUL byte");
        }
        for (name, value) in &self.compute_local_program_env {
            if name.contains('\0') || value.contains('\0') {
                let reason = format!(
                    "{name:?} is not a valid variable name, or its value contains a NUL byte"
                );
                check.reject("compute_local_program_env", reason);
            }
        }
        let timeout = self.compute_local_program_timeout;
        if timeout < Duration::from_millis(10) {
            let reason = format!("must be at least 10ms, got {timeout:?}");
            check.reject("compute_local_program_timeout", reason);
        }
        let mut running_max = self.running_max();
        if running_max == 0 {
            check.reject(RUNNING_MAX, "must be greater than zero");
        }
        let each = DESCRIPTORS_PER_RUN
            + DESCRIPTORS_PER_INPUT * usize::from(self.compute_local_program_post);
        hearth::unstable::reserve_descriptors(check, RUNNING_MAX, &mut running_max, each);
        self.compute_local_program_running_max = Some(running_max);
    }
}

impl ComputeSettings {
    pub(crate) fn cpu(&self) -> CpuConfig {
        CpuConfig {
            threads: cores(),
            queue_max: 16_384,
            pool: PoolConfig {
                size: self.compute_cpu_pool,
                age_max: Duration::from_secs(5 * 60),
                cpu_percent: POOL_CPU_PERCENT,
            },
        }
    }

    /// Fails if the bundled program is needed, and the path of this executable is unknown.
    pub(crate) fn local_program(&self) -> io::Result<LocalProgramConfig> {
        let (program, args) = match &self.compute_local_program_path {
            Some(program) => (program.clone(), self.compute_local_program_args.clone()),
            None => very_important_value::command(&self.compute_local_program_args).map_err(
                |error| io::Error::other(format!("cannot locate the bundled program: {error}")),
            )?,
        };
        let running_max = self.running_max();
        // With fewer runs, a precomputed one would delay requests.
        let has_pool = self.compute_local_program_path.is_none() && running_max >= 4;
        let body_bytes_max = self.compute_local_program_body_bytes_max;
        let buffer_bytes = usize::try_from((memory_bytes() / 8).min(BUFFER_BYTES_MAX));
        let pool_default = if has_pool { BUNDLED_PROGRAM_POOL_SIZE } else { 0 };
        Ok(LocalProgramConfig {
            program,
            args,
            env: self.compute_local_program_env.clone(),
            working_dir: self.compute_local_program_working_dir.clone(),
            timeout: self.compute_local_program_timeout,
            running_max,
            queue_max: self.compute_local_program_queue_max,
            queue_wait_max: QUEUE_WAIT_MAX,
            body_bytes_max,
            buffer_bytes_max: buffer_bytes.unwrap_or_default().max(2 * body_bytes_max),
            memory_bytes_max: self.compute_local_program_memory_bytes_max,
            files_max: PROGRAM_FILES_MAX,
            file_bytes_max: self.compute_local_program_file_bytes_max,
            pool: PoolConfig {
                size: self.compute_local_program_pool.unwrap_or(pool_default),
                age_max: Duration::from_secs(10),
                cpu_percent: POOL_CPU_PERCENT,
            },
        })
    }

    /// Returns the limit on the bodies of POST, or `None` if it is turned off.
    pub(crate) fn post_bytes_max(&self) -> Option<usize> {
        self.compute_local_program_post.then_some(self.compute_local_program_body_bytes_max)
    }

    fn running_max(&self) -> usize {
        match (self.compute_local_program_running_max, &self.compute_local_program_path) {
            (Some(running_max), _) => running_max,
            (None, Some(_)) => default_running_max(cores(), memory_bytes()),
            (None, None) => BUNDLED_PROGRAM_RUNNING_MAX,
        }
    }

    /// Returns the lock file of the bundled program, or `None` if another program is configured.
    pub(crate) fn lock_file(&self) -> Option<PathBuf> {
        let argument = self.compute_local_program_args.first().map(OsString::from);
        let variable = || {
            let mut variables = self.compute_local_program_env.iter();
            variables.rfind(|(name, _)| name == LOCK_VARIABLE).map(|(_, value)| value.into())
        };
        let lock = very_important_value::lock_file(argument, variable);
        let is_bundled = self.compute_local_program_path.is_none();
        is_bundled.then(|| self.compute_local_program_working_dir.join(lock))
    }
}

/// Returns the number of runs that neither share a core nor crowd the memory. A program that meets its
/// timeout alone then also does under overload.
fn default_running_max(cores: usize, memory_bytes: u64) -> usize {
    usize::try_from(memory_bytes / MEMORY_BYTES_PER_RUN).unwrap_or(cores).clamp(1, cores)
}

/// Returns the number of cores that this process may use, at least 1.
fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn memory_bytes() -> u64 {
    hearthdb_sys::memory_limit_bytes().unwrap_or(u64::MAX)
}

fn parse_body_size(text: &str) -> Result<usize, String> {
    let size = usize::try_from(parse_bytes(text)?).ok().filter(|size| *size <= BODY_BYTES_MAX);
    size.ok_or_else(|| "must be at most 64MiB. Pass larger data by its name instead".to_owned())
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("must be NAME=VALUE".to_owned()),
    }
}

/// Parses a pool size, which must be small enough to preallocate.
fn parse_pool_size(text: &str) -> Result<usize, String> {
    const MAX: usize = 1_000_000;
    let size = text.parse::<usize>().ok().filter(|size| *size <= MAX);
    size.ok_or_else(|| format!("must be a number from 0 to {MAX}"))
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn default_number_of_runs_follows_cores_and_memory() {
        for (cores, memory_mib, expected) in
            [(1, 65_536, 1), (8, 4096, 8), (8, 512, 2), (8, 128, 1)]
        {
            assert_eq!(default_running_max(cores, memory_mib << 20), expected);
        }
    }

    #[test]
    fn resolves_lock_file_of_bundled_program() {
        let variable = "--compute-local-program-env=VERY_IMPORTANT_LOCK=/run/a";
        for (args, expected) in [
            (&[][..], Some("/tmp/very_important_value.lock")),
            (&[variable], Some("/run/a")),
            (&[variable, "--compute-local-program-args=b"], Some("/b")),
            (&["--compute-local-program-path=/bin/sh"], None),
        ] {
            let command =
                ComputeSettings::augment_args(clap::Command::new("").no_binary_name(true));
            let settings = ComputeSettings::from_arg_matches(&command.get_matches_from(args));
            assert_eq!(settings.unwrap().lock_file(), expected.map(PathBuf::from), "{args:?}");
        }
    }
}
