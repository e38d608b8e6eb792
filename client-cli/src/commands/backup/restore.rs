//! `hearth backup restore`

use std::path::PathBuf;

use crate::commands::failure::Failure;
use crate::commands::hearthd::become_hearthd;

/// Makes the data directory of a node on this machine: the only member of a new cluster. Others join it when it runs.
///
/// Runs `hearthd restore`, which is looked for beside this program, then in PATH.
#[derive(Debug, clap::Args)]
pub struct Restore {
    /// A file, an s3:// URL, or - for stdin. A directory or S3 prefix selects its newest scheduled backup
    #[arg(value_name = "BACKUP")]
    pub file: PathBuf,
    /// The node's data directory, new or empty
    #[arg(long, env = "HEARTH_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The node's name
    #[arg(long, env = "HEARTH_NAME", value_name = "NAME")]
    pub name: String,
    /// Keep API tokens. A token that the old cluster revoked later becomes valid again
    #[arg(long)]
    pub keep_tokens: bool,
}

impl Restore {
    /// Hands over to `hearthd`; comes back only when there is none.
    pub fn run(self) -> Failure {
        let Self { file, data_dir, name, keep_tokens } = self;
        let flags = ["restore".into(), "--data-dir".into(), data_dir.into(), "--name".into(), name.into()];
        // What begins with a dash is no flag behind this.
        become_hearthd(
            flags
                .into_iter()
                .chain(keep_tokens.then(|| "--keep-tokens".into()))
                .chain(["--".into(), file.into()]),
        )
    }
}
