//! `hearth backup inspect`

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use hearth_s3::Location;
use hearth_s3::listing::resolve_path;

use super::facts::show;
use super::s3_object;
use crate::backup::{Check, Header};
use crate::commands::failure::Failure;
use crate::commands::output::Output;

/// Reads the whole file and compares its checksum. Needs no cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit code 1 when it is damaged, truncated, of a newer format, or no backup.
With -o json: {\"hearth\",\"cluster_id\",\"node\",\"revision\",\"term\",\"clock_ms\",\"keys\",\"names\",\"answers\",\
\"data_bytes\",\"state_hash\"}.")]
pub struct Inspect {
    /// A file, an s3:// URL, or - for stdin. A directory or S3 prefix selects its newest scheduled backup
    #[arg(value_name = "BACKUP")]
    pub file: PathBuf,
}

impl Inspect {
    /// Reads, and writes what it holds.
    pub async fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let header = if let Some(object) = s3_object(&self.file)? {
            download(&object).await
        } else if self.file.as_os_str() == "-" {
            read(io::stdin(), Path::new("stdin"))
        } else {
            let path = resolve_path(&self.file).map_err(|error| unreadable(&self.file, &error))?;
            read(File::open(&path).map_err(|error| unreadable(&path, &error))?, &path)
        };
        show(&header?, output)
    }
}

async fn download(object: &Location) -> Result<Header, Failure> {
    let (mut download, mut check) = (object.download_backup().await?, Check::default());
    while let Some(part) = download.next().await? {
        check.add(&part);
    }
    check.finish().map_err(|unusable| Failure::Failed(format!("{} {unusable}", download.url())))
}

fn read(mut input: impl Read, name: &Path) -> Result<Header, Failure> {
    let (mut check, mut part) = (Check::default(), vec![0; 1 << 18]);
    loop {
        match input.read(&mut part) {
            Ok(0) => break,
            Ok(read) => check.add(&part[..read]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(unreadable(name, &error)),
        }
    }
    check.finish().map_err(|unusable| Failure::Failed(format!("{} {unusable}", name.display())))
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!("cannot read {}: {error}", path.display()))
}
