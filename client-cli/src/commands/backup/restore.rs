//! `hearth backup restore`

use std::path::PathBuf;

use super::list::BeforeArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::program::ProgramArgs;

/// Creates a local data directory for a new single-node cluster. Other nodes can join once
/// it is running.
///
/// Runs the server program's `restore`.
#[derive(Debug, clap::Args)]
pub struct Restore {
    /// A file, an s3:// URL, or - for stdin. A directory or S3 prefix selects its newest scheduled
    /// backup, if all are from one cluster. A file may also be an etcd snapshot
    #[arg(value_name = "BACKUP")]
    pub file: PathBuf,
    #[command(flatten)]
    before: BeforeArgs,
    /// Data directory of the new node. Must be empty or not exist yet
    #[arg(long, env = "HEARTH_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Name of the new node
    #[arg(long, env = "HEARTH_NAME", value_name = "NAME")]
    pub name: String,
    /// Keep API tokens. Tokens revoked after the backup was taken become valid again
    #[arg(long)]
    pub keep_tokens: bool,
    /// Keep web sessions. Those logged out after the backup was taken become valid again
    #[arg(long)]
    pub keep_web_sessions: bool,
    /// Pause all queues, schedules and singletons until `hearth queue resume --all`, so that no job
    /// that has completed since the backup runs again unasked [default: true]
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true
    )]
    pub pause_queues: Option<bool>,
    /// Proceed even if the system clock makes the data 28 or more days old
    #[arg(long)]
    pub trust_clock: bool,
    /// Continue the revisions of an etcd snapshot, so that watches resume. Safe only if no client has
    /// seen a later revision
    #[arg(long)]
    pub keep_revision: bool,
    /// Accept an etcd snapshot without a valid checksum, such as a copy of member/snap/db
    #[arg(long)]
    pub skip_hash_check: bool,
    #[command(flatten)]
    program: ProgramArgs,
}

impl Restore {
    /// Replaces this process with the server program. Returns only on failure.
    pub async fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let Self {
            file,
            before,
            pause_queues,
            data_dir,
            name,
            keep_tokens,
            keep_web_sessions,
            trust_clock,
            keep_revision,
            skip_hash_check,
            program,
        } = self;
        let file = before.resolve(file, output).await?;
        let flags =
            ["restore".into(), "--data-dir".into(), data_dir.into(), "--name".into(), name.into()];
        let pause_flag = pause_queues
            .map(|is_paused| if is_paused { "--pause-queues" } else { "--pause-queues=false" });
        // `--` keeps a file name that starts with a dash from being parsed as a flag.
        Err(program.exec(
            flags
                .into_iter()
                .chain(keep_tokens.then(|| "--keep-tokens".into()))
                .chain(keep_web_sessions.then(|| "--keep-web-sessions".into()))
                .chain(pause_flag.map(Into::into))
                .chain(trust_clock.then(|| "--trust-clock".into()))
                .chain(keep_revision.then(|| "--keep-revision".into()))
                .chain(skip_hash_check.then(|| "--skip-hash-check".into()))
                .chain(["--".into(), file.into()]),
        ))
    }
}
