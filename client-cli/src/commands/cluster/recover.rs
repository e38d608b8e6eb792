//! `hearth cluster recover`

use std::path::PathBuf;

use crate::commands::failure::Failure;
use crate::commands::hearthd::become_hearthd;

/// For a cluster whose majority is lost for good: makes the only member of a new one from a node that is left.
///
/// Says what that node has and what may be lost, and asks. Its data is kept as it was, beside the new. Runs `hearthd
/// recover`, which is looked for beside this program, then in PATH.
#[derive(Debug, clap::Args)]
pub struct Recover {
    /// The data directory of the node, which is stopped and on this machine
    #[arg(long, env = "HEARTH_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Keep API tokens. A token that the old cluster revoked later becomes valid again
    #[arg(long)]
    pub keep_tokens: bool,
}

impl Recover {
    /// Hands over to `hearthd`; comes back only when there is none.
    pub fn run(self) -> Failure {
        let flags = ["recover".into(), "--data-dir".into(), self.data_dir.into()];
        let switches = [self.yes.then(|| "--yes".into()), self.keep_tokens.then(|| "--keep-tokens".into())];
        become_hearthd(flags.into_iter().chain(switches.into_iter().flatten()))
    }
}
