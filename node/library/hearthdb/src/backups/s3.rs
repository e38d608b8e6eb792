//! Connects the blocking backup reader and writer to object storage.

use std::io::{self, Read};

use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use hearthdb_s3::{Download, Location};
use hearthdb_server::chunk_writer::ChunkWriter;
use hearthdb_storage::backup::{Backup, BackupError, BackupReader};
use tokio::runtime::Handle;

use crate::backups::location::Stored;

/// Reads a download on a thread that may block.
pub(crate) struct DownloadReader {
    download: Download,
    part: Bytes,
    runtime: Handle,
}

impl DownloadReader {
    pub(crate) fn new(download: Download) -> Self {
        Self { download, part: Bytes::new(), runtime: Handle::current() }
    }
}

impl Read for DownloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() {
            let next =
                tokio::task::block_in_place(|| self.runtime.block_on(self.download.next_part()));
            self.part = next.map_err(io::Error::other)?.unwrap_or_default();
        }
        let length = buffer.len().min(self.part.len());
        self.part.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// Uploads `backup`, then downloads and verifies it. A corrupt object is deleted. An object that
/// cannot be downloaded is kept, because it is probably intact and is the newest backup.
pub(super) async fn save(backup: Backup, object: &Location) -> anyhow::Result<Stored> {
    let mut bytes = 0;
    let (header, mut upload) = (backup.header.clone(), object.start_upload().await?);
    let uploaded = async {
        let (writer, mut chunks) = ChunkWriter::new();
        let written = backup.write(writer);
        while let Some(chunk) = chunks.recv().await {
            upload.write(&chunk).await?;
            bytes += chunk.len() as u64;
        }
        written.await?;
        anyhow::Ok(upload.finish().await?)
    };
    if let Err(error) = uploaded.await {
        if let Err(error) = upload.abort().await {
            tracing::warn!("{error}");
        }
        return Err(error);
    }
    let verified = async {
        let download = object
            .start_download()
            .await?
            .with_context(|| format!("{object} is missing after its upload"))?;
        let (input, source) = (DownloadReader::new(download), object.to_string());
        let verify = move || {
            let reader = BackupReader::new(Box::new(input), source.clone())?;
            ensure!(reader.header == header, "{source} is not the backup that was uploaded");
            Ok(reader.verify()?)
        };
        tokio::task::spawn_blocking(verify).await?
    };
    let Err(error) = verified.await else {
        return Ok(Stored { bytes, verification: Ok(()) });
    };
    let is_download_error = error.is::<hearthdb_s3::Error>()
        || matches!(error.downcast_ref(), Some(BackupError::Io { .. }));
    if is_download_error {
        let error = error.context(format!("{object} was uploaded but is not verified"));
        return Ok(Stored { bytes, verification: Err(error) });
    }
    if let Err(error) = object.delete().await {
        tracing::warn!("{error}");
    }
    Err(error)
}
