//! `very_important_value [LOCK]`: waits for a lock file, then exits with a random status 0..=99.
//!
//! The lock file is the first argument, or else the value of `VERY_IMPORTANT_LOCK`, or else
//! `/tmp/very_important_value.lock`. While it is missing, the program retries after one second, at
//! most three times. See `hearth_compute::very_important_value`.
//!
//! The program runs thousands of times per second and its cost is dominated by process startup, so
//! it skips runtime initialization where possible. See [`start`].
#![cfg_attr(freestanding, no_main)]
// Otherwise byte loops may be compiled to calls into libc, which is not linked.
#![cfg_attr(freestanding, no_builtins)]

#[cfg(freestanding)]
mod start;
#[cfg(freestanding)]
#[path = "../../very_important_value/steps.rs"]
mod steps;

#[cfg(not(freestanding))]
fn main() -> std::process::ExitCode {
    hearth_compute::very_important_value::run(std::env::args_os().skip(1)).into()
}
