//! `hearth cluster bootstrap`

use std::path::PathBuf;

use crate::support::failure::Failure;
use crate::support::program::ProgramArgs;

/// Authorizes a one-time bootstrap of a new cluster on an empty node that waits, because of
/// `bootstrap = "manual"` or because backups exist.
///
/// Runs the server program's `bootstrap`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run it on the machine of the initial member whose name sorts first, before or after starting the \
node.
Do not run it for a node that lost its disk: that node joins the others by itself.
With --confirm, run it on any one member of a cluster that has stopped, and start that one first.")]
pub struct Bootstrap {
    /// The node's data directory
    #[arg(long, env = "HEARTH_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Keep the cluster in this directory, although it formed unattended beside an older one
    #[arg(long)]
    pub confirm: bool,
    /// Keep waiting if an initial member finds backups in its backup.directory. For installers
    #[arg(long, conflicts_with = "confirm")]
    pub unless_backups: bool,
    #[command(flatten)]
    program: ProgramArgs,
}

impl Bootstrap {
    /// Replaces this process with the server program. Returns only if that fails.
    pub fn run(self) -> Failure {
        let flags = ["bootstrap".into(), "--data-dir".into(), self.data_dir.into()];
        self.program.exec(
            flags
                .into_iter()
                .chain(self.confirm.then(|| "--confirm".into()))
                .chain(self.unless_backups.then(|| "--unless-backups".into())),
        )
    }
}
