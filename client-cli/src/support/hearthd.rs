//! Delegates to `hearthd` for commands that need to know the on-disk format.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use super::failure::Failure;

/// Replaces this process with `hearthd ARGS`, which handles all output and prompts. Returns only if
/// it cannot be started.
pub(crate) fn exec_hearthd(args: impl IntoIterator<Item = OsString>) -> Failure {
    unavailable(&Command::new(hearthd_path()).args(args).exec())
}

/// Returns the failure for a `hearthd` that could not be started.
pub(crate) fn unavailable(error: &std::io::Error) -> Failure {
    let program = hearthd_path();
    Failure::Failed(format!(
        "cannot run {}, which this command requires: {error}",
        program.display()
    ))
}

/// Returns the path of the `hearthd` next to this executable, or the bare name for a PATH lookup.
pub(crate) fn hearthd_path() -> PathBuf {
    let sibling = std::env::current_exe().map(|program| program.with_file_name("hearthd"));
    sibling.ok().filter(|program| program.is_file()).unwrap_or_else(|| PathBuf::from("hearthd"))
}
