//! An append-only file of JSON lines, which gets its name only when it is saved.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::support::failure::Failure;

/// Maximum length of the first line, so that another kind of file is not read as a whole.
const HEADER_BYTES_MAX: u64 = 20 << 20;
/// Number of bytes that are collected before they are written.
const BUFFER_BYTES: usize = 256 << 10;

/// The file of a plan. Once it has a name, it is locked.
pub(super) struct PlanFile {
    pub(super) path: PathBuf,
    /// Whether the file exists at `path`.
    pub(super) is_saved: bool,
    file: File,
    /// Length of the complete lines in `file`.
    file_bytes: u64,
    /// Lines that have yet to be appended.
    buffer: Vec<u8>,
}

/// Reads the first line of the file at `path`.
pub(super) fn read_header<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(File::open(path)?).take(HEADER_BYTES_MAX).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}

impl PlanFile {
    /// Creates a file without a name, so that an abort leaves no values behind.
    pub(super) fn create(path: PathBuf) -> Result<Self, Failure> {
        let file = tempfile::tempfile_in(directory(&path));
        let file = file.map_err(|error| save_failure(&path, error))?;
        Ok(Self { path, is_saved: false, file, file_bytes: 0, buffer: Vec::new() })
    }

    /// Opens and locks a saved file. [`PlanFile::replay`] must follow.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        file.try_lock().map_err(|error| {
            io::Error::other(format!("{error}. Wait for the revert that is using it"))
        })?;
        Ok(Self { path: path.to_owned(), is_saved: true, file, file_bytes: 0, buffer: Vec::new() })
    }

    /// Returns the lines after the first, with their places in the file.
    pub(super) fn replay<T: DeserializeOwned>(
        &self,
    ) -> io::Result<impl Iterator<Item = io::Result<(T, Range<u64>)>> + use<T>> {
        let mut reader = BufReader::new(self.file.try_clone()?);
        let mut end = reader.skip_until(b'\n')? as u64;
        let mut read = move || {
            let mut line = Vec::new();
            let start = end;
            end += reader.read_until(b'\n', &mut line)? as u64;
            // An interruption may have left the last line incomplete.
            if !line.ends_with(b"\n") {
                return Ok(None);
            }
            Ok(Some((serde_json::from_slice(&line)?, start..end)))
        };
        Ok(std::iter::from_fn(move || read().transpose()))
    }

    /// Discards what follows the last complete line, which ends at `file_bytes`.
    pub(super) fn truncate(&mut self, file_bytes: u64) -> io::Result<()> {
        self.file_bytes = file_bytes;
        // Any change would renew the time by which a repeated command judges the file.
        if self.file.metadata()?.len() > file_bytes {
            self.file.set_len(file_bytes)
        } else {
            Ok(())
        }
    }

    /// Appends a line, and returns its place. It can be read after the next flush.
    pub(super) fn append(&mut self, line: &impl Serialize) -> Result<Range<u64>, Failure> {
        let start = self.file_bytes + self.buffer.len() as u64;
        serde_json::to_writer(&mut self.buffer, line)
            .map_err(|error| Failure::file("write", &self.path, error))?;
        self.buffer.push(b'\n');
        let end = self.file_bytes + self.buffer.len() as u64;
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(start..end)
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let written = self.file.write_all_at(&self.buffer, self.file_bytes);
        written.map_err(|error| Failure::file("write", &self.path, error))?;
        self.file_bytes += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Makes all lines durable.
    pub(super) fn sync(&mut self) -> Result<(), Failure> {
        self.flush()?;
        self.file.sync_data().map_err(|error| Failure::file("write", &self.path, error))
    }

    pub(super) fn read<T: DeserializeOwned>(&self, place: &Range<u64>) -> Result<T, Failure> {
        self.parse(&self.read_bytes(place.start, place.end)?)
    }

    /// Reads several lines. Adjacent ones, in either order, are read together.
    pub(super) fn read_many<T: DeserializeOwned>(
        &self,
        places: &[Range<u64>],
    ) -> Result<Vec<T>, Failure> {
        let mut lines = Vec::with_capacity(places.len());
        for run in places.chunk_by(|a, b| a.end == b.start || b.end == a.start) {
            let (first, last) = (&run[0], &run[run.len() - 1]);
            let bytes = self.read_bytes(first.start.min(last.start), first.end.max(last.end))?;
            let mut rest = &bytes[..];
            for place in run {
                let length = usize::try_from(place.end - place.start).unwrap_or(usize::MAX);
                let line = match first.start <= last.start {
                    true => rest.split_off(..length),
                    false => rest.split_off(rest.len().saturating_sub(length)..),
                };
                lines.push(self.parse(line.unwrap_or_default())?);
            }
        }
        Ok(lines)
    }

    fn read_bytes(&self, start: u64, end: u64) -> Result<Vec<u8>, Failure> {
        let read = || -> io::Result<Vec<u8>> {
            let mut bytes = vec![0; usize::try_from(end - start).map_err(io::Error::other)?];
            self.file.read_exact_at(&mut bytes, start).map(|()| bytes)
        };
        read().map_err(|error| Failure::file("read", &self.path, error))
    }

    fn parse<T: DeserializeOwned>(&self, line: &[u8]) -> Result<T, Failure> {
        serde_json::from_slice(line).map_err(|error| Failure::file("read", &self.path, error))
    }

    /// Makes the file durable under its name, readable only by its owner.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        self.flush()?;
        self.file = self.copy_to_path().map_err(|error| save_failure(&self.path, error))?;
        self.is_saved = true;
        Ok(())
    }

    fn copy_to_path(&mut self) -> io::Result<File> {
        let mut copy = tempfile::NamedTempFile::new_in(directory(&self.path))?;
        copy.as_file().lock()?;
        self.file.rewind()?;
        io::copy(&mut self.file, copy.as_file_mut())?;
        copy.as_file().sync_all()?;
        let file = copy.persist_noclobber(&self.path)?;
        File::open(directory(&self.path))?.sync_all()?;
        Ok(file)
    }
}

fn directory(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn save_failure(path: &Path, error: io::Error) -> Failure {
    let reason = format!("{error}. No key was changed. Pass another file to --save");
    Failure::file("create", path, reason)
}
