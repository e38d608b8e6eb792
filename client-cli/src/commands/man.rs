//! `hearth man`

use std::path::PathBuf;

use crate::support::failure::Failure;

/// Writes man pages to a directory: one for `hearth` and one for each command.
#[derive(Debug, clap::Args)]
#[command(after_help = "To install for all users: hearth man /usr/local/share/man/man1")]
pub struct Man {
    /// Output directory. Created if it does not exist
    pub directory: PathBuf,
}

impl Man {
    /// Writes the man pages for `parser`.
    pub fn run(self, parser: clap::Command) -> Result<(), Failure> {
        let directory = self.directory;
        std::fs::create_dir_all(&directory)
            .and_then(|()| clap_mangen::generate_to(parser, &directory))
            .map_err(|error| Failure::file("write to", &directory, error))
    }
}
