//! `hearth backup save`

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use hearth_client::backup::{BackupVerifier, Header, InvalidBackup};
use hearth_client::client::Client;
use hearthdb_s3::Location;

use crate::data::backup::s3_object;
use crate::data::backup::summary::{omitted_lines, print_header};
use crate::support::arguments::ConsistencyArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::private_files;
use crate::support::progress::custom_bar;
use crate::support::text::format_size;
use crate::sys::files::start_writeback;

/// Number of bytes after which writeback starts, so that the disk works during the download.
const WRITEBACK_BYTES: usize = 4 << 20;
/// The start of the message for a failure that another node may not have.
const INTERRUPTED: &str = "the backup download was interrupted";

/// Writes the backup to a temporary file, verifies its checksum, and then renames it into place.
///
/// The backup contains every value, so the file is readable only by its owner.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "S3 is configured by AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and \
        AWS_ENDPOINT_URL.\n\
        The cluster counts the backup once the file is synced, the object is complete, or a pipe has \
        taken all of it.\n\
        With --consistency local, the node backs up its local state, even if there is no leader. \
        After a restart without a leader, that needs a credential from security.tokens.\n\
        With -o json: the same output as `hearth backup inspect`."
)]
pub struct Save {
    /// A file, an s3:// URL, or - for stdout
    #[arg(value_name = "BACKUP")]
    pub file: PathBuf,
    /// Replace an existing file or object
    #[arg(long)]
    pub force: bool,
    /// Leave out the keys whose values no member can read, and list them
    #[arg(long)]
    pub omit_damaged: bool,
    #[command(flatten)]
    read_args: ConsistencyArgs,
}

/// A backup that has been received and verified.
struct Received {
    header: Header,
    bytes: u64,
    /// Whether the cluster counts it only once it is confirmed.
    needs_confirmation: bool,
}

impl Received {
    /// Tells the cluster that the backup is stored. A failure of this does not make it less safe.
    async fn confirm(&self, client: &Client, output: &mut Output<'_>) {
        if self.needs_confirmation
            && let Err(error) = client.confirm_backup().await
        {
            output.note(&format!(
                "the backup is complete, but its confirmation failed, so the cluster may report \
                 that it has no recent backup: {error}"
            ));
        }
    }
}

impl Save {
    /// Saves the backup and prints its summary.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        if self.file.as_os_str() == "-" {
            // The consumer can detect an incomplete backup by its missing trailer and by the exit
            // code.
            let write = async |chunk: &[u8]| require_stdout_write(output.bytes(chunk));
            let received = self.stream_backup(client, write).await?;
            for line in omitted_lines(&received.header) {
                output.note(&line);
            }
            require_stdout_write(output.flush().and_then(|()| Ok(sync_stdout()?)))?;
            // A terminal has received escapes instead of the bytes.
            if !output.is_terminal() {
                received.confirm(client, output).await;
            }
            return Ok(());
        }
        let mut endpoints_left = client.endpoints().len();
        let received = loop {
            endpoints_left -= 1;
            let saved = match s3_object(&self.file)? {
                Some(object) => self.upload(client, &object).await,
                None => self.write_file(client).await,
            };
            match saved {
                Err(Failure::Failed(reason))
                    if endpoints_left > 0 && reason.starts_with(INTERRUPTED) =>
                {
                    output.note(&format!("{reason}. Starting again at the next endpoint"));
                }
                saved => break saved?,
            }
        };
        received.confirm(client, output).await;
        if output.format == Format::Table {
            let size = format_size(received.bytes);
            output.line(&format!("wrote {}, {size}", self.file.display()))?;
        }
        print_header(&received.header, output)
    }

    /// The object appears only if the backup is complete.
    async fn upload(&self, client: &Client, object: &Location) -> Result<Received, Failure> {
        let unknown = |error| {
            Failure::Failed(format!("{error}. To write it even if it exists, pass --force"))
        };
        if !self.force && object.exists().await.map_err(unknown)? {
            return Err(Failure::Failed(format!("{object} exists: pass --force to replace it")));
        }
        let mut upload = object.start_upload().await?;
        let write = async |chunk: &[u8]| Ok(upload.write(chunk).await?);
        let uploaded = match self.stream_backup(client, write).await {
            Ok(received) => upload.finish().await.map(|()| received).map_err(Failure::from),
            Err(failure) => Err(failure),
        };
        match uploaded {
            Err(failure) if upload.abort().await.is_err() => Err(Failure::Failed(format!(
                "{failure}. Parts of the incomplete upload may remain in the bucket"
            ))),
            uploaded => uploaded,
        }
    }

    async fn write_file(&self, client: &Client) -> Result<Received, Failure> {
        if !self.force && self.file.exists() {
            let file = self.file.display();
            return Err(Failure::Failed(format!("{file} exists: pass --force to replace it")));
        }
        let mut name = self.file.clone().into_os_string();
        name.push(".part");
        let temporary = PartialFile(name.into());
        let (mut file, mut dirty_bytes) = (temporary.create()?, 0);
        let write = async |chunk: &[u8]| {
            if dirty_bytes >= WRITEBACK_BYTES {
                start_writeback(&file);
                dirty_bytes = 0;
            }
            dirty_bytes += chunk.len();
            temporary.with_context(file.write_all(chunk))
        };
        let received = self.stream_backup(client, write).await?;
        temporary.with_context(file.sync_all())?;
        temporary.persist(&self.file)?;
        Ok(received)
    }

    /// Streams a backup to `write`. Returns once the complete backup has been verified.
    async fn stream_backup(
        &self,
        client: &Client,
        mut write: impl AsyncFnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<Received, Failure> {
        let consistency = self.read_args.consistency();
        let mut download = client.backup_unconfirmed(consistency, self.omit_damaged).await?;
        let mut verifier = BackupVerifier::default();
        let style = "{bar:30} {bytes} of about {total_bytes}, {bytes_per_sec}, {eta} left";
        let progress = custom_bar(None, style);
        loop {
            let chunk = download.next_chunk().await;
            let chunk = chunk.map_err(|reason| {
                Failure::Failed(format!(
                    "{INTERRUPTED}: {reason}. If the node's log reports an unreadable value, \
                     pass --omit-damaged. If it reports too little memory, retry when there are \
                     fewer writes"
                ))
            })?;
            let Some(chunk) = chunk else { break };
            verifier.update(&chunk);
            write(&chunk).await?;
            if progress.length().is_none()
                && let Some(header) = verifier.header()
            {
                progress.set_length(header.data_bytes.max(1));
            }
            // The expected length excludes the framing around the data.
            progress.set_position(
                verifier.bytes_processed().min(progress.length().unwrap_or_default()),
            );
        }
        progress.finish_and_clear();
        let bytes = verifier.bytes_processed();
        let header = match (verifier.header(), verifier.finish()) {
            // The checksum matches. A backup job must outlive an upgrade of the cluster.
            (
                Some(header),
                Err(
                    InvalidBackup::UnsupportedLevel { .. }
                    | InvalidBackup::UnsupportedFormat { .. },
                ),
            ) => header,
            (_, verified) => {
                verified.map_err(|error| Failure::Failed(format!("the received data {error}")))?
            }
        };
        Ok(Received { header, bytes, needs_confirmation: download.needs_confirmation() })
    }
}

/// Makes stdout durable, if it is a file. Some file systems report a lack of space only then.
fn sync_stdout() -> io::Result<()> {
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if stdout.metadata()?.is_file() { stdout.sync_all() } else { Ok(()) }
}

/// Treats a closed stdout as a failure. Other output may be truncated harmlessly, but a truncated
/// backup is useless.
fn require_stdout_write(written: Result<(), Failure>) -> Result<(), Failure> {
    written.map_err(|failure| match failure {
        Failure::Output(error) => {
            Failure::Failed(format!("cannot write the complete backup to stdout: {error}"))
        }
        other => other,
    })
}

/// A temporary file that is removed on drop.
struct PartialFile(PathBuf);

impl PartialFile {
    /// Creates the file, accessible only to the current user.
    fn create(&self) -> Result<File, Failure> {
        self.with_context(private_files::create_file(&self.0))
    }

    fn with_context<T>(&self, result: io::Result<T>) -> Result<T, Failure> {
        result.map_err(|error| Failure::file("write", &self.0, error))
    }

    /// Durably renames the file to its final name.
    fn persist(self, file: &Path) -> Result<(), Failure> {
        let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        let renamed = fs::rename(&self.0, file)
            .and_then(|()| File::open(directory.unwrap_or(Path::new(".")))?.sync_all());
        self.with_context(renamed)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // The file has either been renamed or is incomplete. If removal fails, the next backup
        // overwrites it.
        drop(fs::remove_file(&self.0));
    }
}
