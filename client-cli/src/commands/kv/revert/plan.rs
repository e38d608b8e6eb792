//! The plan of a revert, and its file of JSON lines: a header, an entry for each key, and then the
//! changes of their states. Only the keys, not the values, are held in memory.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use hearth_client::batch::{BODY_BYTES_MAX, OPERATIONS_MAX};
use serde::{Deserialize, Serialize};

use crate::commands::kv::export_format::Line;
use crate::commands::kv::import::operation_bytes_max;
use crate::support::failure::Failure;

/// Maximum length of a line. Fits two of the largest values with every byte escaped.
const LINE_BYTES_MAX: u64 = 20 << 20;
/// Number of bytes of entries that are collected before they are written.
const BUFFER_BYTES: usize = 256 << 10;

/// The arguments by which a repeated command recognizes its file.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) cluster_id: String,
    pub(super) prefixes: Vec<String>,
    pub(super) to: Option<String>,
    pub(super) until: Option<String>,
    pub(super) undo: Option<String>,
}

/// The first line of the file.
#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) request: Request,
    /// The prefixes of all entries, without overlaps.
    pub(super) prefixes: Vec<String>,
    /// The revision of the target versions.
    pub(super) to: u64,
    /// The revision after which the writes of other clients are kept.
    pub(super) until: u64,
    /// The revision at which the plan was made.
    pub(super) revision: u64,
}

/// Both versions of a key, as in an export but without `key`. `None` means that the key is absent.
#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) key: String,
    /// The initial state.
    pub(super) state: State,
    /// The revision that wrote `current`. For an absent key, the last revision to be reverted.
    pub(super) revision: u64,
    pub(super) current: Option<Line>,
    pub(super) target: Option<Line>,
}

/// The progress of a key, or the reason why it is not reverted.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    /// The key has yet to be written.
    Pending,
    /// The write may have been applied.
    Sent,
    /// The key was reverted at this revision.
    Done(u64),
    /// The mistake changed the key, but so did a later write.
    Kept,
    /// Only a later write changed the key.
    Newer,
    /// The TTL of the target has passed.
    Expired,
    /// One of the versions is attached to a session.
    Session,
    /// The key belongs to a queue.
    Queue,
    /// The revert was undone before the key was written.
    Cancelled,
    /// A unique index refused the target.
    Duplicate,
    /// The target has a field that cannot be indexed.
    Invalid,
    /// The key is not UTF-8, so HTTP cannot address it.
    Binary,
}

/// A line after the header.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Record {
    Entry(Box<Entry>),
    /// The new state of the entries with these indexes.
    State(State, Vec<usize>),
}

/// The part of an [`Entry`] that stays in memory.
pub(super) struct Row {
    pub(super) key: String,
    pub(super) state: State,
    pub(super) revision: u64,
    pub(super) has_current: bool,
    pub(super) has_target: bool,
    /// The share of a request's size limit that the key takes.
    request_bytes: usize,
    line_offset: u64,
    line_bytes: usize,
}

/// The keys of a revert.
///
/// Invariant: the file has a name only once it holds all entries. From then on it is locked, and
/// only states are appended.
pub(super) struct Plan {
    pub(super) header: Header,
    pub(super) rows: Vec<Row>,
    pub(super) path: PathBuf,
    /// Whether the file exists at `path`.
    pub(super) is_saved: bool,
    file: File,
    /// Length of the complete lines in `file`.
    file_bytes: u64,
    /// Lines that have yet to be appended.
    buffer: Vec<u8>,
}

impl Header {
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&read_line(&mut BufReader::new(File::open(path)?))?)?)
    }
}

impl Entry {
    /// Returns the entry that undoes this one, which was applied at `revision`.
    pub(super) fn inverse(self, revision: u64) -> Self {
        Self { revision, current: self.target, target: self.current, ..self }
    }
}

impl Plan {
    /// Starts a plan in an unnamed file, so that an abort leaves no values behind.
    pub(super) fn create(path: PathBuf, header: Header) -> Result<Self, Failure> {
        let failure = |error| save_failure(&path, error);
        let file = tempfile::tempfile_in(directory(&path)).map_err(failure)?;
        let mut buffer = serde_json::to_vec(&header).map_err(|error| failure(error.into()))?;
        buffer.push(b'\n');
        Ok(Self { header, rows: Vec::new(), path, is_saved: false, file, file_bytes: 0, buffer })
    }

    /// Opens a saved plan. Its revisions have a meaning only in the cluster that it was made for.
    pub(super) fn open(path: &Path, cluster_id: &str) -> Result<Self, Failure> {
        let plan = Self::load(path).map_err(|error| Failure::file("use", path, error))?;
        let saved_id = &plan.header.request.cluster_id;
        if saved_id != cluster_id {
            let reason =
                format!("it is for cluster {saved_id}, not {cluster_id}. Check --endpoints");
            return Err(Failure::file("use", path, reason));
        }
        Ok(plan)
    }

    fn load(path: &Path) -> io::Result<Self> {
        let invalid = |reason: &dyn std::fmt::Display| {
            io::Error::other(format!("{reason}. Pass an unchanged file of `hearth kv revert`"))
        };
        let file = File::options().read(true).write(true).open(path)?;
        file.try_lock().map_err(|error| {
            io::Error::other(format!("{error}. Wait for the revert that is using it"))
        })?;
        let mut reader = BufReader::new(file.try_clone()?);
        let line = read_line(&mut reader)?;
        let mut plan = Self {
            header: serde_json::from_slice(&line).map_err(|error| invalid(&error))?,
            rows: Vec::new(),
            path: path.to_owned(),
            is_saved: true,
            file,
            file_bytes: line.len() as u64,
            buffer: Vec::new(),
        };
        let mut has_states = false;
        loop {
            let line = read_line(&mut reader)?;
            // The next append overwrites a line that an interruption left incomplete.
            if !line.ends_with(b"\n") && reader.fill_buf()?.is_empty() {
                return if has_states { Ok(plan) } else { Err(invalid(&"it is truncated")) };
            }
            let record = serde_json::from_slice(&line).map_err(|error| invalid(&error))?;
            if let Record::State(_, indexes) = &record {
                has_states = true;
                if indexes.iter().any(|index| *index >= plan.rows.len()) {
                    return Err(invalid(&"an entry is missing"));
                }
            }
            plan.apply(record, plan.file_bytes, line.len());
            plan.file_bytes += line.len() as u64;
        }
    }

    /// Makes the file durable under its name, readable only by its owner.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        if self.is_saved {
            return Ok(());
        }
        // Marks the end of the entries.
        self.append(Record::State(State::Pending, Vec::new()))?;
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

    pub(super) fn push(&mut self, entry: Entry) -> Result<(), Failure> {
        self.append(Record::Entry(Box::new(entry)))
    }

    /// Records the new states of entries.
    pub(super) fn set_states(&mut self, states: &[(usize, State)]) -> Result<(), Failure> {
        for run in states.chunk_by(|a, b| a.1 == b.1).flat_map(|run| run.chunks(OPERATIONS_MAX)) {
            self.append(Record::State(run[0].1, run.iter().map(|(index, _)| *index).collect()))?;
        }
        self.flush()
    }

    /// Durably records that these entries are about to be written.
    pub(super) fn mark_sent(&mut self, indexes: Vec<usize>) -> Result<(), Failure> {
        self.append(Record::State(State::Sent, indexes))?;
        self.flush()?;
        self.file.sync_data().map_err(|error| Failure::file("write", &self.path, error))
    }

    fn append(&mut self, record: Record) -> Result<(), Failure> {
        let start = self.buffer.len();
        serde_json::to_writer(&mut self.buffer, &record)
            .map_err(|error| Failure::file("write", &self.path, error))?;
        writeln!(self.buffer)?;
        self.apply(record, self.file_bytes + start as u64, self.buffer.len() - start);
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let written = self.file.write_all_at(&self.buffer, self.file_bytes);
        written.map_err(|error| Failure::file("write", &self.path, error))?;
        self.file_bytes += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    fn apply(&mut self, record: Record, line_offset: u64, line_bytes: usize) {
        match record {
            Record::State(state, indexes) => {
                indexes.into_iter().for_each(|index| self.rows[index].state = state);
            }
            Record::Entry(entry) => {
                let target = entry.target.as_ref();
                let value = target.and_then(|it| it.text.as_ref().or(it.value_base64.as_ref()));
                // The condition repeats the key.
                let bytes = operation_bytes_max(2 * entry.key.len(), value.map_or(0, String::len));
                self.rows.push(Row {
                    state: entry.state,
                    revision: entry.revision,
                    has_current: entry.current.is_some(),
                    has_target: target.is_some(),
                    key: entry.key,
                    // The current value is not sent, but is loaded with the target.
                    request_bytes: bytes.max(line_bytes / 8),
                    line_offset,
                    line_bytes,
                });
            }
        }
    }

    /// Returns the indexes of the entries whose state satisfies `filter`.
    pub(super) fn select(&self, filter: impl Fn(State) -> bool) -> Vec<usize> {
        (0..self.rows.len()).filter(|index| filter(self.rows[*index].state)).collect()
    }

    /// Returns the indexes of the entries that a run tries to write.
    pub(super) fn unfinished(&self) -> Vec<usize> {
        self.select(|state| {
            matches!(state, State::Pending | State::Sent | State::Duplicate | State::Invalid)
        })
    }

    /// Returns how many of the first `indexes` fit into one request. One entry always fits.
    pub(super) fn count_fitting(&self, indexes: &[usize]) -> usize {
        let mut bytes = 0;
        let fitting = indexes.iter().take(OPERATIONS_MAX).take_while(|index| {
            bytes += self.rows[**index].request_bytes;
            bytes <= BODY_BYTES_MAX
        });
        fitting.count().max(1)
    }

    pub(super) fn entry(&self, index: usize) -> Result<Entry, Failure> {
        Ok(self.entries(&[index])?.swap_remove(0))
    }

    /// Reads entries from the saved file, with one system call for adjacent ones.
    pub(super) fn entries(&self, indexes: &[usize]) -> Result<Vec<Entry>, Failure> {
        let read = || {
            let mut entries = Vec::with_capacity(indexes.len());
            for run in indexes.chunk_by(|a, b| a + 1 == *b) {
                let mut bytes = vec![0; run.iter().map(|index| self.rows[*index].line_bytes).sum()];
                self.file.read_exact_at(&mut bytes, self.rows[run[0]].line_offset)?;
                let mut parser = serde_json::Deserializer::from_slice(&bytes);
                for _ in run {
                    match Record::deserialize(&mut parser)? {
                        Record::Entry(entry) => entries.push(*entry),
                        Record::State(..) => return Err(io::Error::other("it has been edited")),
                    }
                }
            }
            Ok(entries)
        };
        read().map_err(|error| Failure::file("read", &self.path, error))
    }
}

fn read_line(reader: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    reader.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    Ok(line)
}

fn directory(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn save_failure(path: &Path, error: io::Error) -> Failure {
    Failure::file(
        "create",
        path,
        format!("{error}. No key was changed. Pass another file to --save"),
    )
}
