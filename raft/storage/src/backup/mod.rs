//! Backups: a copy of the entire store in one file.
//!
//! **Design.** A backup takes a view of the state, which copies nothing, and writes it item by item
//! on a low-priority thread, which is throttled to a 50 % duty cycle while the node serves
//! requests. Large values are read from their files, bypassing the cache. It needs extra memory and
//! disk space only for data that is overwritten before it is written, and it blocks no request. It
//! fails if that memory is [too much](crate::held_views).
//!
//! **Layout.** The items of the state (see `contents`), in the framing of [`hearthdb_model::backup`].
//!
//! **Contents.** Keys with their values, revisions, versions and TTLs, indexes, age lists, and the
//! cached responses for idempotency keys. The membership and the history are not included, because
//! a restored cluster is a new cluster.

#![allow(clippy::disallowed_methods, reason = "backups are not part of the data directory")]

mod contents;

use std::fs::{self, File};
use std::future::Future;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearthdb_io::storage_error::{corruption, is_malformed};
use hearthdb_io::threads::background;
use hearthdb_io::threads::throttle::Activity;
use hearthdb_model::backup::{
    BackupHeader, CHECKSUM_LINE_BYTES, FORMAT_LATEST, MAGIC, NEWER_BACKUP_ADVICE, checksum_line,
    format_for_level,
};
use hearthdb_state::command::key::Key;
use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::index_trees::IndexTrees;
use hearthdb_state::state::indexes::INDEX_PREFIX;
use hearthdb_state::state::record::Record;
use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_state::value_log::builder::ValueImporter;
use xxhash_rust::xxh3::Xxh3;

use crate::disk::files::sync_directory;
use crate::held_views::{HeldView, HeldViews};

/// Maximum length of each of the first two lines.
const LINE_BYTES_MAX: u64 = 4096;
/// The part of the second line that lists omitted keys.
const OMITTED_LIST_BYTES_MAX: usize = 2048;
/// The interval and the maximum number of the spaces that precede a delayed header.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVES_MAX: u32 = 1024;

/// An error reading or writing a backup. Each message is a single line that names the file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O operation failed.
    #[error("{path}: {source}")]
    Io {
        /// Path of the file.
        path: String,
        /// Underlying error.
        source: io::Error,
    },
    /// The file is not a Hearth backup.
    #[error("{path} is not a Hearth backup")]
    NotABackup {
        /// Path of the file.
        path: String,
    },
    /// The backup was written by a newer release.
    #[error(
        "{path} has backup format {found}, but this release supports only formats up to \
         {FORMAT_LATEST}. Use a newer Hearth"
    )]
    UnsupportedFormat {
        /// Path of the file.
        path: String,
        /// Format version of the backup.
        found: u32,
    },
    /// The backup is from a cluster whose features this release lacks.
    #[error(
        "{path} is from a cluster at feature level {level}, but this release supports only levels \
         up to {LEVEL_LATEST}; a newer Hearth wrote it. {NEWER_BACKUP_ADVICE}"
    )]
    UnsupportedLevel {
        /// Path of the file.
        path: String,
        /// Feature level of the backup.
        level: u16,
    },
    /// The backup was written by a build that predates the first release.
    #[error(
        "{path} has backup format 1, which is no longer supported. Restore it with Hearth 0.2.0 \
         and save a new backup"
    )]
    RetiredFormat {
        /// Path of the file.
        path: String,
    },
    /// The end of the backup is missing.
    #[error(
        "{path} is truncated: the final checksum is missing. Use another copy or an older backup"
    )]
    Truncated {
        /// Path of the file.
        path: String,
    },
    /// The values of the backup cannot be written to the data directory.
    #[error("cannot write the values of {path} to data_dir: {source}")]
    Import {
        /// Path of the file.
        path: String,
        /// Underlying error.
        source: io::Error,
    },
    /// The backup is corrupt.
    #[error("{path} is damaged: {reason}. Use another copy or an older backup")]
    Damaged {
        /// Path of the file.
        path: String,
        /// Description and location of the corruption.
        reason: String,
    },
}

/// A frozen view of the state, ready to be written as a backup.
#[derive(Debug)]
pub struct Backup {
    /// Metadata of the backup.
    pub header: BackupHeader,
    view: HeldView,
    activity: Arc<Activity>,
    omits_damaged: bool,
}

impl Backup {
    /// Creates a backup of `view`, taken on `node` of the cluster `cluster_id` at the cluster clock
    /// time `clock_ms`. Writing it yields to `activity`.
    pub fn new(
        view: View,
        cluster_id: u128,
        node: &str,
        clock_ms: u64,
        activity: Arc<Activity>,
        held_views: &HeldViews,
    ) -> Self {
        let header = BackupHeader {
            hearth: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: Some(view.feature_level()),
            cluster_id: format!("{cluster_id:032x}"),
            node: node.to_owned(),
            revision: view.revision(),
            term: view.last_applied.map_or(0, |id| LogIdV1::from(id).term),
            clock_ms,
            time_ms: None,
            keys: (view.keys.len() - view.count_prefix(INDEX_PREFIX)) as u64
                - view.once_count()
                - view.record_count(),
            names: view.ages.len() as u64,
            answers: view.cached_responses.len() as u64,
            data_bytes: view.data_bytes,
            state_hash: format!("{:016x}", view.hash),
            omitted_keys: 0,
            omitted: Vec::new(),
        };
        let mut view = Arc::unwrap_or_clone(view);
        view.index_trees = IndexTrees::default();
        view.history.deletions.clear();
        Self { header, view: held_views.hold(view), activity, omits_damaged: false }
    }

    /// Makes [`Backup::write`] leave out the keys whose values no member can read, instead of
    /// failing. It then reads all values twice. The keys are logged and listed in the written
    /// header.
    #[must_use]
    pub fn omitting_damaged(self, omits_damaged: bool) -> Self {
        Self { omits_damaged, ..self }
    }

    /// Drops the keys whose values are unreadable, and returns the header for the rest. Meanwhile
    /// writes spaces, which may precede the header, so that a download does not time out.
    fn omit_damaged_keys(&self, out: &mut impl Write) -> io::Result<BackupHeader> {
        let (mut damaged, mut spaces, started) = (Vec::new(), 0, Instant::now());
        let state = self.view.get()?;
        for record in state.keys.iter() {
            self.view.check()?;
            if let Err(error) = state.pin_record(record).read_or_fetch(&state.history.log) {
                tracing::warn!(%error, "omitting a key from a backup");
                damaged.push(Key::from(record.key()));
            }
            if spaces < KEEPALIVES_MAX && started.elapsed() > KEEPALIVE_INTERVAL * (spaces + 1) {
                out.write_all(b" ")?;
                spaces += 1;
            }
        }
        self.view.update(|state| state.omit(&damaged));
        let (state, mut listed_bytes) = (self.view.get()?, 0);
        let names = damaged.iter().map(|key| key.to_string_lossy().into_owned());
        let listed = names.take_while(|name| {
            listed_bytes += serde_json::Value::from(name.as_str()).to_string().len() + 1;
            listed_bytes <= OMITTED_LIST_BYTES_MAX
        });
        Ok(BackupHeader {
            keys: self.header.keys - damaged.len() as u64,
            data_bytes: state.data_bytes,
            state_hash: format!("{:016x}", state.hash),
            omitted_keys: damaged.len() as u64,
            omitted: listed.collect(),
            ..self.header.clone()
        })
    }

    /// Writes the backup to `out` on a low-priority thread. The future resolves once everything is
    /// written.
    ///
    /// # Errors
    /// Returns the first error from `out`, and fails if a value cannot be read or is corrupt.
    pub fn write(
        self,
        mut out: impl Write + Send + 'static,
    ) -> impl Future<Output = io::Result<()>> + Send {
        background::run("backup", move || self.write_blocking(&mut out))
    }

    /// Durably saves the backup to `path`. It is written to a temporary file, verified and only
    /// then renamed. Like [`Backup::write`], this runs on a low-priority thread.
    ///
    /// # Errors
    /// Returns a [`BackupError`] if any step fails. The temporary file is then removed.
    pub async fn save(self, path: PathBuf) -> Result<(), BackupError> {
        let error_path = path.clone();
        let saved = background::run("backup", move || {
            let temp_path = with_suffix(&path, ".part");
            let saved = self.save_blocking(&temp_path, &path);
            if saved.is_err() {
                // The partial file is useless and may have filled the disk.
                drop(fs::remove_file(&temp_path));
            }
            Ok(saved)
        });
        saved.await.map_err(io_error_for(&error_path))?
    }

    fn save_blocking(&self, temp_path: &Path, path: &Path) -> Result<(), BackupError> {
        let file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(temp_path);
        let written = file.and_then(|mut file| {
            self.write_blocking(&mut file)?;
            file.sync_all()
        });
        written.map_err(io_error_for(temp_path))?;
        BackupReader::open(temp_path)?.verify()?;
        let renamed = fs::rename(temp_path, path).and_then(|()| match path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => sync_directory(dir),
            _ => sync_directory(Path::new(".")),
        });
        renamed.map_err(io_error_for(path))
    }

    fn write_blocking(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut out = ChecksumStream::new(out);
        let format = format_for_level(self.view.get()?.feature_level());
        out.write_all(format!("{MAGIC}{format}\n").as_bytes())?;
        let header = if self.omits_damaged {
            self.omit_damaged_keys(&mut out)?
        } else {
            self.header.clone()
        };
        out.write_all(format!("{}\n", serde_json::to_string(&header)?).as_bytes())?;
        contents::write(&self.view, &self.activity, &mut out)?;
        let ChecksumStream { inner: out, hasher, .. } = out;
        out.write_all(checksum_line(hasher.digest128()).as_bytes())?;
        out.flush()
    }
}

/// Reads and verifies a backup in one pass, so the input may be a pipe or a download.
pub struct BackupReader {
    /// The path or URL, for errors.
    source: String,
    /// Metadata of the backup. It is not verified until the rest has been read.
    pub header: BackupHeader,
    input: Input,
}

/// Not generic, so that the reader is optimised even if its caller is not.
type Input = ChecksumStream<BufReader<Box<dyn Read + Send>>>;

impl BackupReader {
    /// Opens the file at `path` and reads its header.
    ///
    /// # Errors
    /// See [`BackupReader::new`].
    pub fn open(path: &Path) -> Result<Self, BackupError> {
        let file = File::open(path).map_err(io_error_for(path))?;
        Self::new(Box::new(file), path.display().to_string())
    }

    /// Reads the header from `input`. `source` identifies the backup in errors.
    ///
    /// # Errors
    /// Fails if the input cannot be read, is not a backup, or has another format or a newer feature
    /// level.
    pub fn new(input: Box<dyn Read + Send>, source: String) -> Result<Self, BackupError> {
        let mut input = ChecksumStream::new(BufReader::with_capacity(1 << 18, input));
        let first_line = input.read_line().map_err(|error| input.classify_error(&source, error))?;
        let format = str::from_utf8(&first_line)
            .ok()
            .and_then(|line| line.strip_prefix(MAGIC)?.trim_end().parse().ok());
        let format: u32 = match format {
            Some(1) => return Err(BackupError::RetiredFormat { path: source }),
            Some(format) => format,
            None => return Err(BackupError::NotABackup { path: source }),
        };
        let header: io::Result<BackupHeader> =
            input.read_line().and_then(|line| Ok(serde_json::from_slice(&line)?));
        // The level comes first, because operators know it from `hearth status`.
        if let Some(level) = header.as_ref().ok().and_then(BackupHeader::unsupported_level) {
            return Err(BackupError::UnsupportedLevel { path: source, level });
        }
        if !(2..=FORMAT_LATEST).contains(&format) {
            return Err(BackupError::UnsupportedFormat { path: source, found: format });
        }
        let header = header.map_err(|error| input.classify_error(&source, error))?;
        Ok(Self { source, header, input })
    }

    /// Returns whether the source is a regular file, as opposed to a pipe or a download.
    pub fn is_file(&self) -> bool {
        Path::new(&self.source).is_file()
    }

    /// Verifies the rest of the backup, holding one item in memory at a time.
    ///
    /// # Errors
    /// Fails if the input cannot be read, or if the backup is truncated or corrupt.
    pub fn verify(self) -> Result<(), BackupError> {
        self.read_with(|input| contents::read_items(input, |_| Ok(())).map(drop))
    }

    /// Reads the state and passes its large values to `importer`. The state has an empty membership
    /// and no history.
    ///
    /// # Errors
    /// Fails in the same cases as [`BackupReader::verify`], and if `importer` fails.
    pub fn read_state(self, importer: &mut ValueImporter) -> Result<State, BackupError> {
        let (path, mut import_error) = (self.source.clone(), None);
        let state = self.read_with(|input| {
            contents::read_state(input, |key, metadata, value, inline_bytes_max| {
                // Keep the error aside, so that it is not attributed to the backup.
                Record::import(key, metadata, value, inline_bytes_max, importer)
                    .map_err(|error| import_error.insert(error).kind().into())
            })
        });
        match import_error {
            Some(source) => Err(BackupError::Import { path, source }),
            None => state,
        }
    }

    fn read_with<T>(
        self,
        read_items: impl FnOnce(&mut Input) -> io::Result<T>,
    ) -> Result<T, BackupError> {
        let Self { source, mut input, .. } = self;
        let result = read_items(&mut input).and_then(|items| {
            let expected = checksum_line(input.hasher.digest128());
            let mut found = [0; CHECKSUM_LINE_BYTES];
            input.read_exact(&mut found)?;
            if found != expected.as_bytes() || !input.inner.fill_buf()?.is_empty() {
                return Err(corruption("its checksum does not match"));
            }
            Ok(items)
        });
        result.map_err(|error| input.classify_error(&source, error))
    }
}

/// A reader or writer that computes a checksum of all data passing through it.
struct ChecksumStream<T> {
    inner: T,
    hasher: Xxh3,
    /// Whether a read reached the end of the input.
    is_at_end: bool,
}

impl<T> ChecksumStream<T> {
    fn new(inner: T) -> Self {
        Self { inner, hasher: Xxh3::new(), is_at_end: false }
    }
}

impl<R: BufRead> ChecksumStream<R> {
    fn read_line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        (&mut self.inner).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        self.hasher.update(&line);
        self.is_at_end = !line.ends_with(b"\n") && (line.len() as u64) < LINE_BYTES_MAX;
        Ok(line)
    }

    /// Classifies an error that occurred while reading `source`.
    fn classify_error(&self, source: &str, error: io::Error) -> BackupError {
        let path = source.to_owned();
        if self.is_at_end {
            BackupError::Truncated { path }
        } else if is_malformed(&error) {
            BackupError::Damaged { path, reason: error.to_string() }
        } else {
            BackupError::Io { path, source: error }
        }
    }
}

impl<W: Write> Write for ChecksumStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for ChecksumStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        self.is_at_end = read == 0 && !buffer.is_empty();
        Ok(read)
    }
}

/// Appends `suffix` to the file name of `path`.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn io_error_for(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.display().to_string();
    move |source| BackupError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use hearthdb_state::command::key::Key;
    use hearthdb_state::command::op::Op;
    use hearthdb_state::state::history::History;
    use hearthdb_state::value_log::ValueDirectory;
    use tempfile::TempDir;

    use super::*;
    use crate::testing::fixtures::{apply_next, apply_when, idempotent, put, set_level};

    /// Returns a state with every kind of item, and a value that is not inline.
    fn sample_state() -> State {
        let mut state = crate::testing::fixtures::sample_state();
        for value in [[1; 600], [2; 600]] {
            apply_next(&mut state, put("stored", &value));
        }
        state
    }

    fn sample() -> Backup {
        Backup::new(
            Arc::new(sample_state()),
            0xabc,
            "n1",
            1_700_000_000_000,
            Arc::default(),
            &HeldViews::default(),
        )
    }

    fn sample_file() -> (TempDir, PathBuf, Vec<u8>) {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("b");
        let mut bytes = Vec::new();
        sample().write_blocking(&mut bytes).unwrap();
        (dir, path, bytes)
    }

    fn read(path: &Path, bytes: &[u8]) -> Result<(State, BackupHeader), BackupError> {
        fs::write(path, bytes).unwrap();
        let reader = BackupReader::open(path)?;
        let header = reader.header.clone();
        let values = path.with_file_name("values");
        fs::create_dir_all(&values).unwrap();
        let mut importer = ValueImporter::new(&ValueDirectory::new(&values, 1 << 20).unwrap());
        let mut state = reader.read_state(&mut importer)?;
        state.history = History::open(importer.finish().unwrap(), state.revision, Vec::new());
        Ok((state, header))
    }

    #[test]
    fn round_trips_state() {
        let (_dir, path, bytes) = sample_file();
        let (state, header) = read(&path, &bytes).unwrap();
        let original = sample_state();
        assert_eq!(header, sample().header);
        assert_eq!((state.hash, state.last_applied), (original.hash, original.last_applied));
        assert_eq!(state.revision(), original.revision());
        let records = |state: &State| -> Vec<_> {
            let describe = |record: &Record| {
                let value = state.pin_record(record).read_uncached().unwrap();
                (Key::from(record.key()), record.revision, record.version(), value)
            };
            state.keys.iter().map(describe).collect()
        };
        assert_eq!(records(&state), records(&original));
        assert_eq!(state.cached_responses.len(), original.cached_responses.len());
        BackupReader::open(&path).unwrap().verify().unwrap();
    }

    #[test]
    fn indexes_round_trip_in_every_phase() {
        let round_trip = |state: &State| {
            let (dir, mut bytes) = (TempDir::new().unwrap(), Vec::new());
            let backup = Backup::new(
                Arc::new(state.clone()),
                1,
                "n1",
                1,
                Arc::default(),
                &HeldViews::default(),
            );
            backup.write_blocking(&mut bytes).unwrap();
            let (restored, _) = read(&dir.path().join("b"), &bytes).unwrap();
            assert_eq!(restored.indexes, state.indexes);
            assert_eq!(restored.index_trees, state.index_trees);
        };
        let (mut state, names) = (sample_state(), ["t/:unique:a", "t/:by:b", "t/:unique:b"]);
        set_level(&mut state, LEVEL_LATEST);
        let row = |a: usize| format!(r#"{{"a":{a},"b":0}}{}"#, " ".repeat(a)).into_bytes();
        // The first index is ready, the second is being built, and the third fails.
        for (name, rows) in names.into_iter().zip([480..600, 600..602, 602..604]) {
            apply_next(&mut state, Op::CreateIndex { name: name.into() });
            round_trip(&state);
            rows.for_each(|a| drop(apply_next(&mut state, put(&format!("t/{a}"), &row(a)))));
        }
        state.omit(&["t/600".into()]);
        apply_when(&mut state, 5000, idempotent(&put("t/duplicate", &row(480)), "i", 60_000));
        // The first takes two steps. The cached refusal outlasts its index.
        for name in names.into_iter().chain([names[0]]) {
            apply_next(&mut state, Op::DropIndex { name: name.into() });
            round_trip(&state);
        }
        assert_eq!((state.count_prefix(INDEX_PREFIX), state.term_bytes), (0, 0));
    }

    fn backup_at_level(level: u16) -> Vec<u8> {
        let (mut state, mut bytes) = (sample_state(), Vec::new());
        set_level(&mut state, level);
        let backup =
            Backup::new(Arc::new(state), 1, "n1", 1, Arc::default(), &HeldViews::default());
        backup.write_blocking(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn releases_without_a_level_check_read_exactly_the_levels_that_they_serve() {
        // The newest level and format of 0.4.0, 0.5.0 and 0.6.0.
        for (level_max, format_max) in [(9, b'3'), (10, b'4'), (11, b'5')] {
            for level in 11..=LEVEL_LATEST + 2 {
                let format = backup_at_level(level)[MAGIC.len()];
                assert_eq!(format <= format_max, level <= level_max, "{level} on {level_max}");
            }
        }
    }

    #[test]
    fn newer_level_is_refused_in_any_format() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("b");
        let (_, header) = read(&path, &backup_at_level(LEVEL_LATEST)).unwrap();
        assert_eq!(header.feature_level, Some(LEVEL_LATEST));

        let newer = backup_at_level(LEVEL_LATEST + 1);
        let same_format = [format!("{MAGIC}{FORMAT_LATEST}").as_bytes(), &newer[15..]].concat();
        for bytes in [newer, same_format] {
            let error = read(&path, &bytes).unwrap_err().to_string();
            let expected = format!("is from a cluster at feature level {}", LEVEL_LATEST + 1);
            assert!(error.contains(&expected), "{error}");
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let (_dir, path, good) = sample_file();
        // Test all of the framing but only a sample of the item bytes, which are verified as in any
        // item stream.
        let is_tested = |offset: &usize| {
            *offset < 400 || *offset + 200 > good.len() || offset.is_multiple_of(61)
        };
        for offset in (0..good.len()).filter(is_tested) {
            assert!(
                read(&path, &good[..offset]).is_err(),
                "truncation at {offset} was not detected"
            );
            let mut damaged = good.clone();
            damaged[offset] ^= 1 << (offset % 7);
            assert!(
                read(&path, &damaged).is_err(),
                "bit flip at {offset} was not detected by read"
            );
            assert!(
                BackupReader::open(&path).and_then(BackupReader::verify).is_err(),
                "bit flip at {offset} was not detected by check"
            );
        }
    }

    #[test]
    fn errors_describe_the_problem() {
        let (_dir, path, good) = sample_file();
        let newer = [b"hearth-backup 7\n", &good[16..]].concat();
        let older = [b"hearth-backup 1\n", &good[16..]].concat();
        let mut flipped = good.clone();
        flipped[good.len() / 2] ^= 1;
        for (bytes, fragment) in [
            (&b""[..], "is not a Hearth backup"),
            (b"\xff\x00\x12", "is not a Hearth backup"),
            (&newer, "has backup format 7, but this release supports only formats up to"),
            (&older, "Restore it with Hearth 0.2.0"),
            (&good[..good.len() - 1], "is truncated"),
            (&good[..good.len() / 2], "is truncated"),
            (&good[..40], "is truncated"),
            (&flipped, "is damaged: offset "),
            (&[&good[..], b"x"].concat(), "is damaged: its checksum"),
        ] {
            let error = read(&path, bytes).unwrap_err().to_string();
            assert!(error.contains(fragment) && error.contains(path.to_str().unwrap()), "{error}");
        }
    }

    #[tokio::test]
    async fn file_is_renamed_only_when_complete() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("b");
        sample().save(path.clone()).await.unwrap();
        let reader = BackupReader::open(&path).unwrap();
        assert_eq!(reader.header, sample().header);
        reader.verify().unwrap();
        let invalid_path = dir.path().join("b").join("c");
        assert!(sample().save(invalid_path).await.unwrap_err().to_string().contains("b/c.part"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
