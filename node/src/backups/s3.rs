//! Connects the blocking backup reader and writer to object storage.

use std::io::{self, Read, Write};

use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use hearth_raft::{Backup, BackupError, BackupReader};
use hearth_s3::{Download, Location};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Maximum size of a chunk that a [`ChunkWriter`] sends.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of queued chunks before a [`ChunkWriter`] blocks.
const QUEUED_CHUNKS: usize = 2;

/// A writer that sends its input to an async task. Blocks while the queue is full, and fails once
/// the task has exited.
pub(crate) struct ChunkWriter(mpsc::Sender<Bytes>);

impl ChunkWriter {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Bytes>) {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
        (Self(sender), receiver)
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0
            .blocking_send(Bytes::copy_from_slice(chunk))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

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
pub(super) async fn save(backup: Backup, object: &Location) -> anyhow::Result<()> {
    let (header, mut upload) = (backup.header.clone(), object.start_upload().await?);
    let uploaded = async {
        let (writer, mut chunks) = ChunkWriter::new();
        let written = backup.write(writer);
        while let Some(chunk) = chunks.recv().await {
            upload.write(&chunk).await?;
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
            let reader = BackupReader::new(input, source.clone())?;
            ensure!(reader.header == header, "{source} is not the backup that was uploaded");
            Ok(reader.verify()?)
        };
        tokio::task::spawn_blocking(verify).await?
    };
    let Err(error) = verified.await else {
        return Ok(());
    };
    let is_download_error = error.is::<hearth_s3::Error>()
        || matches!(error.downcast_ref(), Some(BackupError::Io { .. }));
    if is_download_error {
        return Err(error.context(format!("{object} was uploaded but is not verified")));
    }
    if let Err(error) = object.delete().await {
        tracing::warn!("{error}");
    }
    Err(error)
}
