//! `very_important_value [LOCK]`: waits for a lock file, then exits with a random status 0..=99.
//!
//! The lock file is the first argument, or else the value of `VERY_IMPORTANT_LOCK`, or else
//! `/tmp/very_important_value.lock`. While it is missing, the program retries after one second, at
//! most three times.

fn main() -> std::process::ExitCode {
    hearthdb_compute::very_important_value::run(std::env::args_os().skip(1)).into()
}
