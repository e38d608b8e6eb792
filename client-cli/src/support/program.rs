//! The server program, which is `hearthd` or an application. Commands that need to know the on-disk
//! format delegate to it.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use hearthdb_model::terminal::quote_path;

use super::failure::Failure;

pub(crate) const DEFAULT_PROGRAM: &str = "hearthd";

#[derive(Debug, clap::Args)]
pub(crate) struct ProgramArgs {
    /// Name or path of the server program: hearthd, or your application
    #[arg(long, env = "HEARTH_PROGRAM", hide_env_values = true, default_value = DEFAULT_PROGRAM)]
    program: PathBuf,
}

/// Returns the path to run. A bare name refers to the file next to this executable, if there is one,
/// and is otherwise left for a PATH lookup.
pub(crate) fn locate(program: &Path) -> PathBuf {
    let is_bare = program.parent() == Some(Path::new(""));
    match std::env::current_exe().map(|own| own.with_file_name(program)) {
        Ok(sibling) if is_bare && sibling.is_file() => sibling,
        _ => program.to_owned(),
    }
}

impl ProgramArgs {
    pub(crate) fn path(&self) -> PathBuf {
        locate(&self.program)
    }

    /// Returns the program as a word of a printed command.
    pub(crate) fn quoted(&self) -> String {
        quote_path(&self.program)
    }

    /// Replaces this process with the program, which handles all output and prompts. Returns only if
    /// it cannot be started.
    pub(crate) fn exec(&self, args: impl IntoIterator<Item = OsString>) -> Failure {
        self.unavailable(&Command::new(self.path()).args(args).exec())
    }

    /// Returns the failure for a program that could not be started.
    pub(crate) fn unavailable(&self, error: &io::Error) -> Failure {
        Failure::Failed(format!(
            "cannot run {}, which this command requires: {error}. Name the server program with \
             --program or HEARTH_PROGRAM",
            self.path().display()
        ))
    }
}
