//! The input and the batched writes of `hearth kv import` and `hearth age import`.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::path::Path;
use std::rc::Rc;

use hearth_client::batch::{BatchOpResult, Operation};
use hearth_client::client::Client;
use hearth_client::error::{Error, Outcome, Problem};
use hearth_client::idempotency::IdempotencyKey;

use super::failure::Failure;
pub(crate) use super::progress::progress_bar;

/// Maximum size of one entry or row. Fits the largest value with every byte escaped.
const ENTRY_BYTES_MAX: usize = 10 << 20;
/// Number of bytes that are available for detecting the format.
const HEAD_BYTES: u64 = 4096;
/// Maximum number of characters of a key or field that an error shows.
const SHOWN_CHARS_MAX: usize = 100;

/// A file to import, without its UTF-8 byte order mark.
pub(crate) struct Input {
    /// The first bytes of the file. `reader` returns them too.
    pub(crate) head: Vec<u8>,
    pub(crate) has_byte_order_mark: bool,
    /// Fails once an entry exceeds [`ENTRY_BYTES_MAX`], so that a parser cannot buffer without
    /// bound.
    pub(crate) reader: BufReader<Box<dyn Read>>,
    pub(crate) position: Rc<Position>,
}

/// The state that an [`Input`]'s reader shares with the parser that owns the reader.
#[derive(Default)]
pub(crate) struct Position {
    entry_bytes: Cell<usize>,
    last_byte: Cell<u8>,
}

impl Position {
    /// Marks the end of an entry, which resets the size limit.
    pub(crate) fn end_entry(&self) {
        self.entry_bytes.set(0);
    }

    /// Returns whether the input that was read so far ends with a newline.
    pub(crate) fn is_at_line_start(&self) -> bool {
        self.last_byte.get() == b'\n'
    }
}

struct LimitedReader<R>(R, Rc<Position>);

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(source, position) = self;
        if position.entry_bytes.get() > ENTRY_BYTES_MAX {
            let reason = format!("an entry exceeds the maximum of {ENTRY_BYTES_MAX} bytes");
            return Err(io::Error::other(reason));
        }
        let bytes = source.read(buffer)?;
        position.entry_bytes.set(position.entry_bytes.get() + bytes);
        if let Some(last) = buffer[..bytes].last() {
            position.last_byte.set(*last);
        }
        Ok(bytes)
    }
}

impl Input {
    /// Opens the file `path`, or stdin for `-`, and passes it to `parse`. The failure names the
    /// file and says that nothing was written.
    pub(crate) fn parse<T>(
        path: &Path,
        parse: impl FnOnce(Self) -> Result<T, String>,
    ) -> Result<T, Failure> {
        let (name, input) = if path == Path::new("-") {
            ("stdin".to_owned(), Self::new(io::stdin()))
        } else {
            let input = File::open(path).and_then(Self::new);
            (path.display().to_string(), input)
        };
        input
            .map_err(|error| error.to_string())
            .and_then(parse)
            .map_err(|reason| Failure::Failed(format!("nothing was imported: {name}: {reason}")))
    }

    /// Reads the head of `source`. Fails if the source is empty or UTF-16.
    pub(crate) fn new(mut source: impl Read + 'static) -> io::Result<Self> {
        let mut head = Vec::new();
        source.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        let has_byte_order_mark = head.starts_with("\u{feff}".as_bytes());
        if has_byte_order_mark {
            head.drain(..'\u{feff}'.len_utf8());
        }
        if head.starts_with(b"\xff\xfe") || head.starts_with(b"\xfe\xff") {
            return Err(io::Error::other("the input is UTF-16. Convert it to UTF-8"));
        }
        // An export that fails at once leaves an empty file.
        if head.trim_ascii().is_empty() {
            let reason = "the input is empty. Check that the export succeeded";
            return Err(io::Error::other(reason));
        }
        let position = Rc::<Position>::default();
        let reader = LimitedReader(Cursor::new(head.clone()).chain(source), position.clone());
        Ok(Self { head, has_byte_order_mark, reader: BufReader::new(Box::new(reader)), position })
    }
}

/// Quotes a key or field for an error message, abbreviating long text.
pub(crate) fn quote(text: &str) -> String {
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}

/// Sends a batch, and retries it on other nodes if necessary. Returns the revision of each operation.
pub(crate) async fn write_batch(
    client: &Client,
    operations: &[Operation],
) -> Result<Vec<Result<u64, Box<Problem>>>, Failure> {
    let key = IdempotencyKey::random();
    let results = client.batch(operations, Some(&key)).await.map_err(without_idempotency_key)?;
    Ok(results.into_iter().map(to_result).collect())
}

/// Converts the error of a write whose idempotency key the user cannot reuse, as its hint suggests.
pub(crate) fn without_idempotency_key(mut error: Error) -> Failure {
    if let Error::OutcomeUnknown { idempotency_key, .. } = &mut error {
        *idempotency_key = None;
    }
    error.into()
}

/// Returns whether an import that stopped with `failure` may succeed if it is repeated unchanged.
pub(crate) fn is_temporary(failure: &Failure) -> bool {
    match failure {
        Failure::Client(Error::Api(problem)) => {
            problem.retryable || problem.outcome == Outcome::Unknown
        }
        Failure::Client(Error::Unreachable { .. } | Error::OutcomeUnknown { .. }) => true,
        _ => false,
    }
}

/// Returns the sentence to append to the note about an incomplete import, if there is one.
pub(crate) fn repeat_advice(can_help: bool) -> &'static str {
    if can_help { ". Repeat the command to finish it" } else { "" }
}

/// Converts the problem of one operation into a failure that names its key or age list.
pub(crate) fn write_failure(target: &str, mut problem: Box<Problem>) -> Failure {
    problem.title = format!("cannot write {}", quote(target));
    Error::Api(problem).into()
}

fn to_result(result: BatchOpResult) -> Result<u64, Box<Problem>> {
    match result {
        BatchOpResult::Written { revision, .. } | BatchOpResult::Read { revision, .. } => {
            Ok(revision)
        }
        BatchOpResult::Failed { status, code, detail, retryable, outcome, index } => {
            Err(Box::new(Problem {
                detail,
                retryable,
                outcome,
                index,
                ..Problem::new(status, &code)
            }))
        }
    }
}

/// Describes the failure of a temporary file.
pub(crate) fn staging_error(error: io::Error) -> String {
    format!("cannot use a temporary file: {error}. Set TMPDIR to a directory with free space")
}
