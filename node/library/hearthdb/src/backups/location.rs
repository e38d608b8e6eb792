//! A file, directory, S3 object or S3 prefix that holds backups.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, ensure};
use hearthdb_api::text::path::expand_path;
#[cfg(feature = "s3")]
use hearthdb_s3::Location;
#[cfg(feature = "s3")]
use hearthdb_s3::Url;
use hearthdb_s3::is_url;
use hearthdb_s3::listing::{Entry, SUFFIX, list_directory, resolve_path};
use hearthdb_storage::backup::{Backup, BackupReader};

#[cfg(feature = "s3")]
use crate::backups::s3;
#[cfg(feature = "s3")]
use crate::backups::s3::DownloadReader;

/// Estimated size of the framing and metadata of one item in a backup.
const ITEM_OVERHEAD_BYTES: u64 = 64;

/// A path or an `s3://` URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupLocation {
    /// A file or directory.
    Path(PathBuf),
    /// An object or prefix.
    #[cfg(feature = "s3")]
    S3(Url),
}

impl FromStr for BackupLocation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !is_url(text) {
            return expand_path(text.into()).map(Self::Path);
        }
        #[cfg(feature = "s3")]
        return text.parse().map(Self::S3);
        #[cfg(not(feature = "s3"))]
        Err("a URL requires the feature s3 of the hearthdb crate".to_owned())
    }
}

impl fmt::Display for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => path.display().fmt(f),
            #[cfg(feature = "s3")]
            Self::S3(url) => url.fmt(f),
        }
    }
}

/// A directory, or an S3 prefix with its client.
pub(crate) enum BackupDirectory {
    Local(PathBuf),
    #[cfg(feature = "s3")]
    S3(Location),
}

/// A backup that is completely stored.
pub(super) struct Stored {
    pub(super) bytes: u64,
    /// An error if the backup could not be read back. It is probably intact.
    pub(super) verification: anyhow::Result<()>,
}

impl fmt::Display for BackupDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => path.display().fmt(f),
            #[cfg(feature = "s3")]
            Self::S3(prefix) => prefix.fmt(f),
        }
    }
}

impl BackupLocation {
    /// Returns this location as a directory. Fails if the S3 configuration is invalid, but sends no
    /// request.
    pub(crate) fn directory(&self) -> anyhow::Result<BackupDirectory> {
        Ok(match self {
            Self::Path(path) => BackupDirectory::Local(path.clone()),
            #[cfg(feature = "s3")]
            Self::S3(url) => BackupDirectory::S3(Location::new(url)?),
        })
    }

    /// Opens the backup at this location or, for a directory or prefix, the newest scheduled backup
    /// in it. The path `-` is standard input.
    pub(crate) async fn open(&self) -> anyhow::Result<(BackupReader, String)> {
        let (input, source): (Box<dyn Read + Send>, String) = match self {
            Self::Path(path) if path.as_os_str() == "-" => {
                (Box::new(io::stdin()), "stdin".to_owned())
            }
            Self::Path(path) => {
                let path = resolve_path(path).with_context(|| format!("cannot read {self}"))?;
                let source = path.display().to_string();
                (
                    Box::new(File::open(&path).with_context(|| format!("cannot read {source}"))?),
                    source,
                )
            }
            #[cfg(feature = "s3")]
            Self::S3(url) => {
                let download = Location::new(url)?.download_backup().await?;
                let source = download.url().to_string();
                (Box::new(DownloadReader::new(download)), source)
            }
        };
        Ok((BackupReader::new(input, source.clone())?, source))
    }
}

impl BackupDirectory {
    /// Lists the scheduled backups whose names begin with `prefix`.
    pub(crate) async fn list(&self, prefix: &str) -> anyhow::Result<Vec<Entry>> {
        let mut entries = match self {
            #[cfg(feature = "s3")]
            Self::S3(location) => location.list_starting_with(prefix).await?,
            Self::Local(path) => match list_directory(path) {
                // The first backup creates the directory.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
                listed => listed.with_context(|| format!("cannot list {self}"))?,
            },
        };
        entries.retain(|entry| entry.name.starts_with(prefix) && entry.name.ends_with(SUFFIX));
        Ok(entries)
    }

    /// Writes `backup` under `name` and verifies it. Fails if this would leave a local disk low.
    /// After an error, no intact backup is stored.
    pub(super) async fn save(
        &self,
        name: &str,
        backup: Backup,
        disk_free_min: u64,
    ) -> anyhow::Result<Stored> {
        let directory = match self {
            #[cfg(feature = "s3")]
            Self::S3(location) => return s3::save(backup, &location.join(name)).await,
            Self::Local(directory) => directory,
        };
        std::fs::create_dir_all(directory).with_context(|| format!("backup.directory {self}"))?;
        let disk = rustix::fs::statvfs(directory)?;
        let (free, header) = (disk.f_bavail.saturating_mul(disk.f_frsize), &backup.header);
        let size =
            header.data_bytes + ITEM_OVERHEAD_BYTES * (header.keys + header.names + header.answers);
        // The store may share the disk. It must still be able to rewrite its files, and to grow.
        let reserve = disk_free_min.saturating_mul(2).saturating_add(header.data_bytes);
        ensure!(
            free >= size.saturating_add(reserve),
            "skipped, because backup.directory {self} has {free} bytes free, but the backup needs \
             about {size} and must leave {reserve}. Free disk space, or delete older backups and \
             lower backup.keep"
        );
        let path = directory.join(name);
        backup.save(path.clone()).await?;
        // The size is only displayed, and the next listing has it too.
        let bytes = std::fs::metadata(path).map_or(0, |metadata| metadata.len());
        Ok(Stored { bytes, verification: Ok(()) })
    }

    /// Deletes the backup `name`. Succeeds if another node has already deleted it.
    pub(super) async fn delete(&self, name: &str) -> anyhow::Result<()> {
        match self {
            #[cfg(feature = "s3")]
            Self::S3(location) => Ok(location.join(name).delete().await?),
            Self::Local(directory) => match std::fs::remove_file(directory.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed.with_context(|| format!("cannot delete {name} in {self}")),
            },
        }
    }
}
