//! `hearth backup inspect`

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use hearth_client::backup::{BackupVerifier, Header};
use hearthdb_etcd_api::snapshot::{SnapshotReader, is_snapshot};
use hearthdb_s3::listing::resolve_path;

use super::s3_object;
use super::summary::print_header;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::program::ProgramArgs;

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
        print_header(&read_verified(&self.file, |_| Ok(())).await?, output)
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
        reader.read_keys(|pair| {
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

/// Passes each chunk of the backup that the argument `file` selects to `visit`, and then verifies
/// the checksum.
pub(super) async fn read_verified(
    file: &Path,
    mut visit: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<Header, Failure> {
    let mut verifier = BackupVerifier::default();
    let mut consume = |chunk: &[u8]| {
        verifier.update(chunk);
        visit(chunk)
    };
    let name = if let Some(object) = s3_object(file)? {
        let mut download = object.download_backup().await?;
        while let Some(chunk) = download.next_part().await? {
            consume(&chunk)?;
        }
        download.url().to_string()
    } else if file.as_os_str() == "-" {
        read_chunks(io::stdin(), Path::new("stdin"), consume)?;
        "stdin".to_owned()
    } else {
        let path = resolve_path(file).map_err(|error| Failure::file("read", file, error))?;
        let input = File::open(&path).map_err(|error| Failure::file("read", &path, error))?;
        read_chunks(input, &path, consume)?;
        path.display().to_string()
    };
    verifier.finish().map_err(|invalid| Failure::Failed(format!("{name} {invalid}")))
}

fn read_chunks(
    mut input: impl Read,
    name: &Path,
    mut consume: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut buffer = vec![0; 1 << 18];
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(len) => consume(&buffer[..len])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(Failure::file("read", name, error)),
        }
    }
}
