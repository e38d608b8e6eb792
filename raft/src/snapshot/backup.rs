//! A copy of the whole store in one file.
//!
//! **Idea.** A view is frozen, which costs nothing, and written item by item by a thread of low priority that rests as
//! long as it works. It takes no memory but for what is overwritten meanwhile, and no request waits for it.
//!
//! **Layout.** Two lines of text, so that `head -2` tells what a file is; the items of the state, see
//! `contents`; and one more line.
//!
//! ```text
//! hearth-backup 1                             the format
//! {"hearth":"0.1.0","cluster_id":"…",…}       see [`BackupHeader`]
//! …                                           items
//! xxh3 2d06800538d394c20000000000000000       XXH3, 128 bits, of all bytes before the line end in front of this line
//! ```
//!
//! The first and the last line are the same in every format: any version can tell whether a file is whole. `hearth`
//! checks that by itself (`client-cli/src/backup.rs`), without this crate.
//!
//! **What is in it.** Keys with their revisions and times to live, ages, and the answers under idempotency keys. Not
//! the members: a restored cluster is a new one.

mod contents;

use std::fs::{self, File};
use std::future::Future;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::consensus::ids::LogIdV1;
use crate::state::contents::{State, View};
use crate::threads::background;

/// The first line, without the format.
const TITLE: &str = "hearth-backup ";
/// The newest format that this version reads, and the one that it writes.
const FORMAT: u32 = 1;
/// Either of the first two lines is shorter.
const LINE_BYTES_MAX: u64 = 4096;
/// What the last line begins with, behind a line end.
const SUM_TITLE: &str = "\nxxh3 ";
/// The last line, with both line ends.
const SUM_BYTES: usize = SUM_TITLE.len() + 32 + 1;

/// Which state of which cluster a backup holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// The version of Hearth that wrote it.
    pub hearth: String,
    /// The cluster, in hexadecimal.
    pub cluster_id: String,
    /// The node that wrote it.
    pub node: String,
    /// Log index of the last entry that is in it.
    pub revision: u64,
    /// The term of that entry.
    pub term: u64,
    /// The cluster's clock when it was begun, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// Keys in it.
    pub keys: u64,
    /// Names that have ages.
    pub names: u64,
    /// Answers under idempotency keys.
    pub answers: u64,
    /// Bytes of keys, values, content types, names and ages.
    pub data_bytes: u64,
    /// The hash of the state, in hexadecimal: that of every node at this revision.
    pub state_hash: String,
}

/// Why a file cannot be used as a backup, or one not be written. Each message is one line that names the file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file system refuses.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: String,
        /// What the file system says.
        source: io::Error,
    },
    /// It is something else.
    #[error("{path} is not a Hearth backup")]
    Foreign {
        /// The file.
        path: String,
    },
    /// A later version wrote it.
    #[error(
        "{path} has the backup format {found}, and this version reads up to {FORMAT}: use a newer Hearth"
    )]
    Newer {
        /// The file.
        path: String,
        /// Its format.
        found: u32,
    },
    /// Its end is missing.
    #[error("{path} is truncated: the final checksum is missing. Use another copy or an older backup")]
    Truncated {
        /// The file.
        path: String,
    },
    /// It is not what was written.
    #[error("{path} is damaged: {reason}. Use another copy or an older backup")]
    Damaged {
        /// The file.
        path: String,
        /// What is wrong, and where.
        reason: String,
    },
}

/// A frozen state that is to be written to a backup.
#[derive(Debug)]
pub struct Backup {
    /// What it will hold.
    pub header: BackupHeader,
    view: View,
}

impl Backup {
    /// Of `view`, as the node `node` of the cluster `cluster_id` has it at `clock_ms` of the cluster's clock.
    pub(crate) fn new(view: View, cluster_id: u128, node: &str, clock_ms: u64) -> Self {
        let header = BackupHeader {
            hearth: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: format!("{cluster_id:032x}"),
            node: node.to_owned(),
            revision: view.revision(),
            term: view.last_applied.map_or(0, |id| LogIdV1::from(id).term),
            clock_ms,
            keys: view.keys.len() as u64,
            names: view.ages.len() as u64,
            answers: view.answers.len() as u64,
            data_bytes: view.data_bytes,
            state_hash: format!("{:016x}", view.hash),
        };
        Self { header, view }
    }

    /// Writes it to `out` on a thread of low priority. What is returned resolves when all is written.
    ///
    /// # Errors
    /// Those of `out`, which ends it.
    pub fn write(self, mut out: impl Write + Send + 'static) -> impl Future<Output = io::Result<()>> + Send {
        background::run("backup", move || self.write_now(&mut out))
    }

    /// Writes it to a new file at `path`, reads it again, and gives it its name only then; durably. As [`Backup::write`].
    ///
    /// # Errors
    /// [`BackupError`]; there is no such file then.
    pub async fn save(self, path: PathBuf) -> Result<(), BackupError> {
        let shown = path.clone();
        let saved = background::run("backup", move || {
            let unfinished = with_ending(&path, ".part");
            let saved = self.save_now(&unfinished, &path);
            if saved.is_err() {
                // It is of no use, and may be what filled the disk.
                drop(fs::remove_file(&unfinished));
            }
            Ok(saved)
        });
        saved.await.map_err(in_file(&shown))?
    }

    fn save_now(&self, unfinished: &Path, path: &Path) -> Result<(), BackupError> {
        let written = File::create(unfinished).and_then(|mut file| {
            self.write_now(&mut file)?;
            file.sync_all()
        });
        written.map_err(in_file(unfinished))?;
        BackupReader::open(unfinished)?.check()?;
        let named = fs::rename(unfinished, path).and_then(|()| match path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => File::open(dir)?.sync_all(),
            _ => File::open(".")?.sync_all(),
        });
        named.map_err(in_file(path))
    }

    fn write_now(&self, out: &mut impl Write) -> io::Result<()> {
        let mut out = Summed::new(out);
        let header = serde_json::to_string(&self.header)?;
        out.write_all(format!("{TITLE}{FORMAT}\n{header}\n").as_bytes())?;
        contents::write(&self.view, &mut out)?;
        let Summed { inner: out, sum, .. } = out;
        out.write_all(last_line(&sum).as_bytes())?;
        out.flush()
    }
}

/// Reads and verifies a backup in one pass, so the input may be a pipe or a download.
pub struct BackupReader<R> {
    /// The path or URL, for errors.
    source: String,
    /// The backup's description of itself. It is verified only when the rest has been read.
    pub header: BackupHeader,
    input: Summed<BufReader<R>>,
}

impl BackupReader<File> {
    /// Opens the file at `path` and reads its header.
    ///
    /// # Errors
    /// As [`BackupReader::new`].
    pub fn open(path: &Path) -> Result<Self, BackupError> {
        Self::new(File::open(path).map_err(in_file(path))?, path.display().to_string())
    }
}

impl<R: Read> BackupReader<R> {
    /// Reads the header from `input`. Errors call the backup `source`.
    ///
    /// # Errors
    /// The input fails, is not a backup, or has a newer format.
    pub fn new(input: R, source: String) -> Result<Self, BackupError> {
        let mut input = Summed::new(BufReader::with_capacity(1 << 18, input));
        let title = input.read_line().map_err(|error| input.explain(&source, error))?;
        let format =
            str::from_utf8(&title).ok().and_then(|line| line.strip_prefix(TITLE)?.trim_end().parse().ok());
        match format {
            Some(FORMAT) => {}
            Some(found) => return Err(BackupError::Newer { path: source, found }),
            None => return Err(BackupError::Foreign { path: source }),
        }
        let header = input.read_line().and_then(|line| Ok(serde_json::from_slice(&line)?));
        let header = header.map_err(|error| input.explain(&source, error))?;
        Ok(Self { source, header, input })
    }

    /// Verifies the rest of the backup, holding one item in memory at a time.
    ///
    /// # Errors
    /// The input fails, or the backup is truncated or corrupt.
    pub fn check(self) -> Result<(), BackupError> {
        self.read_with(|input| contents::check(input))
    }

    /// Returns the state, without members. Errors are those of [`BackupReader::check`].
    pub(crate) fn read(self) -> Result<State, BackupError> {
        self.read_with(|input| contents::read(input))
    }

    fn read_with<T>(
        self,
        read_items: impl FnOnce(&mut Summed<BufReader<R>>) -> io::Result<T>,
    ) -> Result<T, BackupError> {
        let Self { source, mut input, .. } = self;
        let result = read_items(&mut input).and_then(|items| {
            let (expected, mut found) = (last_line(&input.sum), [0; SUM_BYTES]);
            input.read_exact(&mut found)?;
            if found != expected.as_bytes() || !input.inner.fill_buf()?.is_empty() {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "its checksum does not match"));
            }
            Ok(items)
        });
        result.map_err(|error| input.explain(&source, error))
    }
}

/// Takes the checksum of what is written to it, or read from it.
struct Summed<T> {
    inner: T,
    sum: Xxh3,
    /// Whether a read reached the end of the input.
    is_at_end: bool,
}

impl<T> Summed<T> {
    fn new(inner: T) -> Self {
        Self { inner, sum: Xxh3::new(), is_at_end: false }
    }
}

impl<R: BufRead> Summed<R> {
    fn read_line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        (&mut self.inner).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        self.sum.update(&line);
        self.is_at_end = !line.ends_with(b"\n") && (line.len() as u64) < LINE_BYTES_MAX;
        Ok(line)
    }

    /// Classifies an error that occurred while reading `source`.
    fn explain(&self, source: &str, error: io::Error) -> BackupError {
        let path = source.to_owned();
        match error.kind() {
            _ if self.is_at_end => BackupError::Truncated { path },
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                BackupError::Damaged { path, reason: error.to_string() }
            }
            _ => BackupError::Io { path, source: error },
        }
    }
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.sum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Summed<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(into)?;
        self.sum.update(&into[..read]);
        self.is_at_end = read == 0 && !into.is_empty();
        Ok(read)
    }
}

/// The last line of a file with this checksum, and the line end in front of it.
fn last_line(sum: &Xxh3) -> String {
    format!("{SUM_TITLE}{:032x}\n", sum.digest128())
}

/// `path` with something behind its name.
fn with_ending(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

fn in_file(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.display().to_string();
    move |source| BackupError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tempfile::TempDir;

    use super::*;
    use crate::state::tests::sample_state;

    fn sample() -> Backup {
        Backup::new(Arc::new(sample_state()), 0xabc, "n1", 1_700_000_000_000)
    }

    fn written(dir: &TempDir) -> (PathBuf, Vec<u8>) {
        let mut bytes = Vec::new();
        sample().write_now(&mut bytes).unwrap();
        (dir.path().join("b"), bytes)
    }

    fn read(path: &Path, bytes: &[u8]) -> Result<(State, BackupHeader), BackupError> {
        fs::write(path, bytes).unwrap();
        let reader = BackupReader::open(path)?;
        let header = reader.header.clone();
        Ok((reader.read()?, header))
    }

    #[test]
    fn what_is_read_is_what_was_written() {
        let dir = TempDir::new().unwrap();
        let (path, bytes) = written(&dir);
        let (state, header) = read(&path, &bytes).unwrap();
        let original = sample_state();
        assert_eq!(header, sample().header);
        assert_eq!((state.hash, state.last_applied), (original.hash, original.last_applied));
        assert_eq!(state.keys, original.keys);
        assert_eq!(state.answers.len(), original.answers.len());
        BackupReader::open(&path).unwrap().check().unwrap();
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_found() {
        let dir = TempDir::new().unwrap();
        let (path, good) = written(&dir);
        // What surrounds the items, and some of these: they are checked as in any stream.
        let is_around = |at: &usize| *at < 400 || *at + 200 > good.len() || at.is_multiple_of(61);
        for at in (0..good.len()).filter(is_around) {
            assert!(read(&path, &good[..at]).is_err(), "cut at {at}");
            let mut damaged = good.clone();
            damaged[at] ^= 1 << (at % 7);
            assert!(read(&path, &damaged).is_err(), "flipped at {at}");
            assert!(BackupReader::open(&path).and_then(BackupReader::check).is_err(), "not found at {at}");
        }
    }

    #[test]
    fn errors_say_what_it_is_instead() {
        let dir = TempDir::new().unwrap();
        let (path, good) = written(&dir);
        let newer = [b"hearth-backup 7\n", &good[16..]].concat();
        let mut flipped = good.clone();
        flipped[good.len() / 2] ^= 1;
        for (bytes, part) in [
            (&b""[..], "is not a Hearth backup"),
            (b"\xff\x00\x12", "is not a Hearth backup"),
            (&newer, "has the backup format 7, and this version reads up to 1"),
            (&good[..good.len() - 1], "is truncated"),
            (&good[..good.len() / 2], "is truncated"),
            (&good[..40], "is truncated"),
            (&flipped, "is damaged: offset "),
            (&[&good[..], b"x"].concat(), "is damaged: its checksum"),
        ] {
            let error = read(&path, bytes).unwrap_err().to_string();
            assert!(error.contains(part) && error.contains(path.to_str().unwrap()), "{error}");
        }
    }

    #[tokio::test]
    async fn a_file_has_its_name_only_when_it_is_whole() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("b");
        sample().save(path.clone()).await.unwrap();
        assert_eq!(read(&path, &fs::read(&path).unwrap()).unwrap().1, sample().header);
        let nowhere = dir.path().join("b").join("c");
        assert!(sample().save(nowhere).await.unwrap_err().to_string().contains("b/c.part"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
