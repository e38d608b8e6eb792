//! The bundled program for `/local_program`: waits for a lock file, then exits with a random
//! status.
//!
//! It behaves like the program it replaces, including the waits. [`run`] is the implementation that
//! uses the standard library. `hearthd` uses it if the separate binary was not built, as do
//! platforms that cannot run `src/bin/very_important_value/start.rs`.

pub mod steps;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, io, thread};

use rand::TryRng;
use rand::rngs::SysRng;

use crate::very_important_value::steps::{
    LOCK_DEFAULT, LOCK_VARIABLE, STATUS_NO_RANDOMNESS, WAIT_SECONDS,
};

/// The first argument that makes `hearthd` run this program.
pub const SUBCOMMAND: &str = "very-important-value";

/// Runs the program and returns its exit status: uniform on 0..=99, from the operating system's
/// randomness.
///
/// `args` excludes the program name. Returns immediately if the lock file exists. Otherwise checks
/// once per second until the file appears or three seconds have passed.
pub fn run(mut args: impl Iterator<Item = OsString>) -> u8 {
    let lock = lock_file(args.next(), || env::var_os(LOCK_VARIABLE));
    steps::wait_for_lock_file(
        || lock.exists(),
        || thread::sleep(Duration::from_secs(WAIT_SECONDS)),
    );
    steps::sample_status(|| SysRng.try_next_u32().ok()).unwrap_or(STATUS_NO_RANDOMNESS)
}

/// Returns the executable and arguments that start the program, with `args` last. Uses
/// `very_important_value` next to the current executable if it exists, or else the current
/// executable, because `cargo run` builds only one binary.
///
/// # Errors
/// Fails if the path of the current executable cannot be determined.
pub fn command(args: &[String]) -> io::Result<(PathBuf, Vec<String>)> {
    let executable = env::current_exe()?;
    let sibling = executable.with_file_name("very_important_value");
    if sibling.is_file() {
        return Ok((sibling, args.to_vec()));
    }
    let mut all_args = vec![SUBCOMMAND.to_owned()];
    all_args.extend_from_slice(args);
    Ok((executable, all_args))
}

/// Returns the lock file to wait for: the first argument, or else the value of [`LOCK_VARIABLE`],
/// or else [`LOCK_DEFAULT`].
pub fn lock_file(
    argument: Option<OsString>,
    variable: impl FnOnce() -> Option<OsString>,
) -> PathBuf {
    let default = || OsString::from(LOCK_DEFAULT.to_string_lossy().as_ref());
    argument.or_else(variable).unwrap_or_else(default).into()
}
