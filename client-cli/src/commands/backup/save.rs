//! `hearth backup save`

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use hearth_s3::Location;
use indicatif::{ProgressBar, ProgressStyle};

use super::facts::show;
use super::s3_object;
use crate::backup::{Check, Header};
use crate::client::Client;
use crate::commands::arguments::Freshness;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::commands::text::size;

/// Writes the backup beside the file first, compares its checksum, and gives it its name only then.
///
/// The backup holds every value, and may be read by its owner alone.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
S3 is configured by AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
With --consistency local a node gives what it has, also when there is no leader.
With -o json: what `hearth backup inspect` shows.")]
pub struct Save {
    /// A file, an s3:// URL, or - for stdout
    #[arg(value_name = "BACKUP")]
    pub file: PathBuf,
    /// Replace an existing file or object
    #[arg(long)]
    pub force: bool,
    /// How fresh the backup must be.
    #[command(flatten)]
    pub freshness: Freshness,
}

impl Save {
    /// Takes the backup, and says what it holds.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        if self.file.as_os_str() == "-" {
            // Whoever reads it sees an incomplete one by its end, and by the exit code.
            self.take(client, async |part| to_stdout(output.bytes(part))).await?;
            return to_stdout(output.finish());
        }
        let (header, bytes) = match s3_object(&self.file)? {
            Some(object) => self.upload(client, &object).await?,
            None => self.write_file(client).await?,
        };
        if output.format == Format::Table {
            output.line(&format!("wrote {}, {}", self.file.display(), size(bytes)))?;
        }
        show(&header, output)
    }

    /// Returns the header and size of the backup. The object appears only if the backup is complete.
    async fn upload(&self, client: &Client, object: &Location) -> Result<(Header, u64), Failure> {
        if !self.force && object.download().await?.is_some() {
            return Err(Failure::Failed(format!("{object} exists: pass --force to replace it")));
        }
        let (mut upload, mut bytes) = (object.upload().await?, 0);
        let write = async |part: &[u8]| {
            bytes += part.len() as u64;
            Ok(upload.write(part).await?)
        };
        let uploaded = match self.take(client, write).await {
            Ok(header) => upload.finish().await.map(|()| (header, bytes)).map_err(Failure::from),
            Err(failure) => Err(failure),
        };
        match uploaded {
            Err(failure) if upload.abort().await.is_err() => Err(Failure::Failed(format!(
                "{failure}. Parts of the incomplete upload may remain in the bucket"
            ))),
            uploaded => uploaded,
        }
    }

    async fn write_file(&self, client: &Client) -> Result<(Header, u64), Failure> {
        if !self.force && self.file.exists() {
            let file = self.file.display();
            return Err(Failure::Failed(format!("{file} exists: pass --force to replace it")));
        }
        let mut name = self.file.clone().into_os_string();
        name.push(".part");
        let unfinished = Unfinished(name.into());
        let mut file = unfinished.create()?;
        let header = self.take(client, async |part| unfinished.written(file.write_all(part))).await?;
        unfinished.written(file.sync_all())?;
        let bytes = unfinished.written(file.metadata())?.len();
        unfinished.keep_as(&self.file)?;
        Ok((header, bytes))
    }

    /// Hands all of a backup to `write`, and says what is in it when it is whole.
    async fn take(
        &self,
        client: &Client,
        mut write: impl AsyncFnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<Header, Failure> {
        let mut download = client.backup(self.freshness.consistency()).await?;
        let (mut check, progress) = (Check::default(), ProgressBar::new(0).with_style(style()));
        loop {
            let part = download.next().await;
            let part = part.map_err(|reason| Failure::Failed(format!("the backup broke off: {reason}")))?;
            let Some(part) = part else { break };
            check.add(&part);
            write(&part).await?;
            if progress.length() == Some(0)
                && let Some(header) = check.header()
            {
                progress.set_length(header.data_bytes.max(1));
            }
            // What surrounds the data is not counted ahead.
            progress.set_position(check.bytes().min(progress.length().unwrap_or_default()));
        }
        progress.finish_and_clear();
        check.finish().map_err(|unusable| Failure::Failed(format!("what came {unusable}")))
    }
}

/// Of a table nobody misses the end when the reader has gone. A backup without its end is none.
fn to_stdout(written: Result<(), Failure>) -> Result<(), Failure> {
    written.map_err(|failure| match failure {
        Failure::Output(error) => Failure::Failed(format!("the backup was cut off at stdout: {error}")),
        other => other,
    })
}

fn style() -> ProgressStyle {
    let style = "{bar:30} {bytes} of about {total_bytes}, {bytes_per_sec}, {eta} left";
    ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// A file that is removed when this is dropped.
struct Unfinished(PathBuf);

impl Unfinished {
    /// For this user alone.
    fn create(&self) -> Result<File, Failure> {
        self.written(OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&self.0))
    }

    fn written<T>(&self, result: std::io::Result<T>) -> Result<T, Failure> {
        result.map_err(|error| Failure::Failed(format!("cannot write {}: {error}", self.0.display())))
    }

    /// Gives it its name, durably.
    fn keep_as(self, file: &Path) -> Result<(), Failure> {
        let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        let named = fs::rename(&self.0, file)
            .and_then(|()| File::open(directory.unwrap_or(Path::new(".")))?.sync_all());
        self.written(named)
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // It has another name by now, or is of no use; a file that is left is replaced by the next one.
        drop(fs::remove_file(&self.0));
    }
}
