//! `hearth backup inspect`

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use hearthdb_etcd_api::snapshot::{SnapshotReader, is_snapshot};

use crate::data::backup::read_verified;
use crate::data::backup::summary::print_header;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::program::ProgramArgs;
use crate::support::progress::{counter, custom_bar};

/// Reads a backup in full and verifies its checksum. Does not need a running cluster.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exits with code 1 if the file is corrupt, truncated, of a newer format or \
        feature level, or not a backup. An etcd snapshot is checked by --program, and fails if a \
        restore would refuse it.\n\
        With -o json: \
        {\"hearth\",\"feature_level\",\"cluster_id\",\"node\",\"revision\",\"term\",\"clock_ms\",\
        \"time_ms\",\"keys\",\"names\",\"answers\",\"data_bytes\",\"state_hash\"}."
)]
pub struct Inspect {
    /// A file, an s3:// URL, or - for stdin. A directory or S3 prefix selects its newest scheduled
    /// backup, if all are from one cluster. A file may also be an etcd snapshot
    #[arg(value_name = "BACKUP")]
    pub file: PathBuf,
    /// Accept an etcd snapshot without a valid checksum, such as a copy of member/snap/db
    #[arg(long)]
    pub skip_hash_check: bool,
    #[command(flatten)]
    program: ProgramArgs,
}

impl Inspect {
    /// Verifies the backup and prints its summary.
    pub async fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        if is_snapshot(&self.file) {
            self.check_restorable()?;
            return summarize_snapshot(&self.file, output);
        }
        if self.skip_hash_check {
            let file = self.file.display();
            return Err(Failure::Usage(format!(
                "{file} is not an etcd snapshot. Omit --skip-hash-check"
            )));
        }
        let progress = custom_bar(None, "{spinner} {bytes} verified");
        let verify = |chunk: &[u8]| {
            progress.inc(chunk.len() as u64);
            Ok(())
        };
        let header = read_verified(&self.file, verify).await?;
        drop(progress);
        print_header(&header, output)
    }

    /// Only the server knows the limits of the store.
    fn check_restorable(&self) -> Result<(), Failure> {
        let mut command = Command::new(self.program.path());
        command.args(["restore", "--check-snapshot"]);
        command.args(self.skip_hash_check.then_some("--skip-hash-check")).arg("--").arg(&self.file);
        let status = command.status().map_err(|error| self.program.unavailable(&error))?;
        // It has printed the reason.
        status.success().ok_or(Failure::Exit(1))
    }
}

fn summarize_snapshot(path: &Path, output: &mut Output<'_>) -> Result<(), Failure> {
    let (mut keys, mut data_bytes) = (0, 0);
    let state = File::open(path).and_then(|file| {
        let mut reader = SnapshotReader::open(file, true)?;
        let progress = counter("keys read");
        reader.read_keys(|pair| {
            progress.inc(1);
            keys += 1;
            data_bytes += pair.key.len() + pair.value.len();
            Ok(())
        })?;
        Ok(reader.state)
    });
    let state = state.map_err(|error| Failure::Failed(format!("{}: {error}", path.display())))?;
    let fields: [(_, serde_json::Value); 8] = [
        ("format", "etcd snapshot".into()),
        ("revision", state.revision.into()),
        ("keys", keys.into()),
        ("data_bytes", data_bytes.into()),
        ("leases", state.leases.len().into()),
        ("users", state.accounts.users.len().into()),
        ("roles", state.accounts.roles.len().into()),
        ("auth_enabled", state.accounts.enabled.into()),
    ];
    match output.format {
        Format::Json => output.json(&serde_json::Value::from_iter(fields)),
        Format::Table => fields.iter().try_for_each(|(name, value)| {
            output.line(&format!("{name}: {value}").replace('_', " ").replace('"', ""))
        }),
    }
}
