//! `hearth cluster recover`

use std::path::PathBuf;

use crate::support::failure::Failure;
use crate::support::program::ProgramArgs;

/// Turns a surviving node into the only member of a new cluster, after the permanent loss of a
/// majority.
///
/// Shows the node's state and the possible data loss, and asks for confirmation. The original data
/// is kept next to the new data. Runs the server program's `recover`.
#[derive(Debug, clap::Args)]
pub struct Recover {
    /// Data directory of the surviving node, which must be local and stopped
    #[arg(long, env = "HEARTH_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
    /// Keep API tokens. Tokens revoked after this data was written become valid again
    #[arg(long)]
    pub keep_tokens: bool,
    /// Leave out the values and log entries that this node cannot read, and list them
    #[arg(long)]
    pub omit_damaged: bool,
    /// Proceed even if the system clock makes the data 28 or more days old
    #[arg(long)]
    pub trust_clock: bool,
    #[command(flatten)]
    program: ProgramArgs,
}

impl Recover {
    /// Replaces this process with the server program. Returns only on failure.
    pub fn run(self) -> Failure {
        let flags = ["recover".into(), "--data-dir".into(), self.data_dir.into()];
        let switches = [
            self.yes.then(|| "--yes".into()),
            self.keep_tokens.then(|| "--keep-tokens".into()),
            self.omit_damaged.then(|| "--omit-damaged".into()),
            self.trust_clock.then(|| "--trust-clock".into()),
        ];
        self.program.exec(flags.into_iter().chain(switches.into_iter().flatten()))
    }
}
