//! The bundled program for `/local_program`: waits for a lock file, then exits with a random
//! status.
//!
//! It behaves like the program it replaces, including the waits. `hearthd` runs it
//! itself if the separate binary was not built.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, io, thread};

/// The lock file used if neither an argument nor [`LOCK_VARIABLE`] specifies one.
pub const LOCK_DEFAULT: &str = "/tmp/very_important_value.lock";

/// The environment variable that specifies the lock file if there is no argument.
pub const LOCK_VARIABLE: &str = "VERY_IMPORTANT_LOCK";

/// Maximum number of one-second waits before the program continues without the lock file.
const WAITS_MAX: u32 = 3;

/// The first argument that makes `hearthd` run this program.
pub const SUBCOMMAND: &str = "very-important-value";

/// Runs the program and returns its exit status, which is uniform on 0..=99.
///
/// `args` excludes the program name. Returns immediately if the lock file exists. Otherwise checks
/// once per second until the file appears or three seconds have passed.
pub fn run(mut args: impl Iterator<Item = OsString>) -> u8 {
    let lock = lock_file(args.next(), || env::var_os(LOCK_VARIABLE));
    wait_for_lock_file(|| lock.exists(), || thread::sleep(Duration::from_secs(1)));
    rand::random_range(0..100)
}

fn wait_for_lock_file(mut exists: impl FnMut() -> bool, mut pause: impl FnMut()) {
    for _ in 0..WAITS_MAX {
        if exists() {
            return;
        }
        pause();
    }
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
    argument.or_else(variable).unwrap_or_else(|| LOCK_DEFAULT.into()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of waits if the lock file appears after the given number of waits.
    fn waits(appears_after_waits: u32) -> u32 {
        let waits = std::cell::Cell::new(0);
        wait_for_lock_file(|| waits.get() >= appears_after_waits, || waits.set(waits.get() + 1));
        waits.get()
    }

    #[test]
    fn waits_at_most_three_times_for_lock_file() {
        assert_eq!([waits(0), waits(1), waits(2), waits(3), waits(4)], [0, 1, 2, 3, 3]);
    }
}
