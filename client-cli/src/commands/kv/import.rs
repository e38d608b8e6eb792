//! `hearth kv import`

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hearth_client::batch::{BODY_BYTES_MAX, BatchOpResult, OPERATIONS_MAX, Operation};
use hearth_client::client::Client;
use hearth_client::error::{Error, Problem};
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::Condition;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Deserialize;
use serde_json::json;

use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Maximum line length. Fits a 1.5 MiB value with every byte escaped, plus the other fields.
const LINE_BYTES_MAX: u64 = 10 << 20;
/// Conventional exit code of a process terminated by Ctrl-C.
const EXIT_INTERRUPTED: u8 = 130;
/// JSON size of an operation, excluding its key, value and content type.
const OPERATION_OVERHEAD_BYTES: usize = 200;

/// Writes keys from JSON lines in the format of `hearth kv export`. Fails over to another node if
/// one fails. After any other error, prints the line from which to resume.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each line is an object with key and either value (text) or value_base64, and \
        optionally content_type and expires_in_ms (the TTL). The exported fields revision, \
        created_revision, version and size are accepted but not restored. Any other field is an \
        error.\n\n\
        Existing keys are overwritten. Keys that are not in the input are left unchanged. With -o \
        json: {\"set\",\"kept\",\"lines\"}."
)]
pub struct Import {
    /// Input file; `-` reads from stdin
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Resume after this line number
    #[arg(
        long,
        value_name = "LINE",
        default_value_t = 0,
        hide_default_value = true
    )]
    pub after_line: u64,
    /// Do not overwrite existing keys
    #[arg(long)]
    pub skip_existing: bool,
    /// Fencing options.
    #[command(flatten)]
    pub fencing: FenceArgs,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ImportLine {
    key: String,
    value: Option<String>,
    value_base64: Option<String>,
    content_type: Option<String>,
    expires_in_ms: Option<u64>,
    #[serde(rename = "revision")]
    _revision: Option<u64>,
    #[serde(rename = "created_revision")]
    _created_revision: Option<u64>,
    #[serde(rename = "version")]
    _version: Option<u64>,
    #[serde(rename = "size")]
    _size: Option<u64>,
}

impl ImportLine {
    /// Parses a line. Returns the operation and its approximate size as JSON.
    fn parse(text: &[u8], skip_existing: bool) -> Result<(Operation, usize), String> {
        let line: Self = serde_json::from_slice(text).map_err(|error| {
            // The parser sees a single line, so its line number is meaningless.
            let reason = error.to_string().replace("at line 1 column", "at column");
            if error.is_data() {
                reason
            } else {
                format!("invalid JSON: {reason}")
            }
        })?;
        let value = match (line.value, line.value_base64) {
            (Some(text), None) => Bytes::from(text),
            (None, Some(base64)) => BASE64
                .decode(base64)
                .map_err(|error| format!("value_base64: {error}"))?
                .into(),
            _ => return Err("expected exactly one of value and value_base64".to_owned()),
        };
        let text_bytes = 6 * line.key.len() + 2 * line.content_type.as_ref().map_or(0, String::len);
        let bytes = OPERATION_OVERHEAD_BYTES + text_bytes + value.len().div_ceil(3) * 4;
        let mut operation = Operation::put(line.key, value);
        if let Some(content_type) = line.content_type {
            operation = operation.content_type(content_type);
        }
        if let Some(ms) = line.expires_in_ms {
            // A key that is about to expire must still get a TTL.
            operation = operation.ttl(Duration::from_millis(ms.max(1)));
        }
        if skip_existing {
            operation = operation.only_if(Condition::Absent);
        }
        Ok((operation, bytes))
    }
}

/// Operations waiting to be sent, with their input line numbers.
#[derive(Default)]
struct PendingBatch {
    operations: Vec<Operation>,
    lines: Vec<u64>,
    bytes: usize,
}

/// Progress of the import.
#[derive(Default)]
struct Progress {
    imported: u64,
    skipped: u64,
    /// All lines up to and including this one have been imported.
    last_line: u64,
}

impl Import {
    /// Reads and sends all lines.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let name = self.file.display().to_string();
        let (source, length): (Box<dyn Read>, Option<u64>) = if name == "-" {
            (Box::new(io::stdin()), None)
        } else {
            let opened = File::open(&self.file).and_then(|file| Ok((file.metadata()?.len(), file)));
            let (length, file) =
                opened.map_err(|error| Failure::Failed(format!("cannot open {name}: {error}")))?;
            (Box::new(file), Some(length))
        };
        let style = ProgressStyle::with_template("{bar:30} {bytes} of {total_bytes}, {eta} left");
        let bar = length.map_or_else(ProgressBar::hidden, ProgressBar::new);
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        let mut progress = Progress {
            last_line: self.after_line,
            ..Progress::default()
        };
        let sent = tokio::select! {
            sent = self.import_lines(client, BufReader::new(source), &bar, &mut progress) => sent,
            _ = tokio::signal::ctrl_c() => Err(Failure::Exit(EXIT_INTERRUPTED)),
        };
        bar.finish_and_clear();
        let Progress {
            imported: set,
            skipped: kept,
            last_line: line,
        } = progress;
        if let Err(error) = sent {
            output.note(&format!(
                "{set} keys were set; resume with --after-line {line}"
            ));
            return Err(error);
        }
        match output.format {
            Format::Json => output.json(&json!({"set": set, "kept": kept, "lines": line})),
            Format::Table if self.skip_existing => {
                output.line(&format!("{set} keys set, {kept} already existed"))
            }
            Format::Table => output.line(&format!("{set} keys set")),
        }
    }

    async fn import_lines(
        &self,
        client: &Client,
        mut source: impl BufRead,
        bar: &ProgressBar,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let (mut batch, mut text) = (PendingBatch::default(), Vec::new());
        for line_number in 1u64.. {
            text.clear();
            let read = source
                .by_ref()
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut text);
            let read = read.map_err(|error| {
                Failure::Failed(format!("cannot read line {line_number}: {error}"))
            })?;
            if read == 0 {
                break;
            }
            bar.inc(read as u64);
            if read as u64 == LINE_BYTES_MAX && text.last() != Some(&b'\n') {
                batch.send(client, progress).await?;
                return Err(Failure::Failed(format!(
                    "line {line_number}: longer than {LINE_BYTES_MAX} bytes"
                )));
            }
            if line_number <= self.after_line || text.trim_ascii().is_empty() {
                continue;
            }
            let (operation, bytes) = match ImportLine::parse(&text, self.skip_existing) {
                Ok(read) => read,
                Err(reason) => {
                    batch.send(client, progress).await?;
                    return Err(Failure::Failed(format!("line {line_number}: {reason}")));
                }
            };
            if batch.operations.len() == OPERATIONS_MAX || batch.bytes + bytes > BODY_BYTES_MAX {
                batch.send(client, progress).await?;
            }
            batch.operations.push(operation);
            batch.lines.push(line_number);
            batch.bytes += bytes;
        }
        batch.send(client, progress).await
    }
}

impl PendingBatch {
    /// Sends the pending operations and clears the batch.
    async fn send(&mut self, client: &Client, progress: &mut Progress) -> Result<(), Failure> {
        let Self {
            mut operations,
            lines,
            ..
        } = std::mem::take(self);
        if operations.is_empty() {
            return Ok(());
        }
        // One invalid operation makes the node reject the entire request. In that case, resend only
        // the operations that precede it.
        let mut validation_error = None;
        let results = loop {
            let batch_error = match client
                .batch(&operations, Some(&IdempotencyKey::random()))
                .await
            {
                Ok(results) => break results,
                Err(error) => error,
            };
            let Some((index, reason)) =
                rejected_operation(&batch_error).filter(|_| validation_error.is_none())
            else {
                return Err(strip_idempotency_key(batch_error).into());
            };
            validation_error = lines
                .get(index)
                .map(|line| format!("line {line}: {reason}"));
            operations.truncate(index);
            if operations.is_empty() {
                break Vec::new();
            }
        };
        let mut first_failure = None;
        for (result, line) in results.into_iter().zip(lines) {
            match result {
                BatchOpResult::Failed { code, .. } if code == "precondition_failed" => {
                    progress.skipped += 1
                }
                result => match line_failure(line, result) {
                    Some(failed) => _ = first_failure.get_or_insert(failed),
                    None => progress.imported += 1,
                },
            }
            if first_failure.is_none() {
                progress.last_line = line;
            }
        }
        first_failure
            .or(validation_error.map(Failure::Failed))
            .map_or(Ok(()), Err)
    }
}

/// Returns the failure for the key on `line` if it was not set or its outcome is unknown, and
/// `None` if it was set.
fn line_failure(line: u64, result: BatchOpResult) -> Option<Failure> {
    let BatchOpResult::Failed {
        status,
        code,
        detail,
        retryable,
        outcome,
    } = result
    else {
        return None;
    };
    let problem = Problem {
        status,
        title: format!("line {line}"),
        detail,
        code: code.into(),
        retryable,
        outcome,
        request_id: String::new(),
        retry_after: None,
        current_revision: None,
        oldest_revision: None,
        newest_revision: None,
        risk: None,
    };
    Some(Error::Api(Box::new(problem)).into())
}

/// Removes the idempotency key from an error. The key was generated for one request, and the user
/// cannot reuse it.
fn strip_idempotency_key(error: Error) -> Error {
    match error {
        Error::OutcomeUnknown {
            endpoint, reason, ..
        } => Error::OutcomeUnknown {
            endpoint,
            reason,
            idempotency_key: None,
        },
        error => error,
    }
}

/// Parses the index and the reason from a rejection such as
/// `operations[17]: key: must not be empty`.
fn rejected_operation(error: &Error) -> Option<(usize, &str)> {
    let Error::Api(problem) = error else {
        return None;
    };
    let (index, reason) = problem
        .detail
        .strip_prefix("operations[")?
        .split_once(']')?;
    Some((index.parse().ok()?, reason.trim_start_matches([':', ' '])))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use hearth_client::error::Outcome;

    use super::*;
    use crate::commands::Cli;
    use crate::exit_report::ExitReport;

    #[test]
    fn reports_unknown_outcome_without_idempotency_key() {
        let report = ExitReport::new(
            &Cli::try_parse_from(["hearth", "-o", "json", "kv", "import"]).unwrap(),
        );
        let timed_out = strip_idempotency_key(Error::OutcomeUnknown {
            endpoint: "a:1".parse().unwrap(),
            reason: "the request timed out".to_owned(),
            idempotency_key: Some(IdempotencyKey::random()),
        });
        let unknown = BatchOpResult::Failed {
            status: 504,
            code: "outcome_unknown".into(),
            detail: "not yet persisted by a majority".to_owned(),
            retryable: false,
            outcome: Outcome::Unknown,
        };
        for failed in [Failure::from(timed_out), line_failure(7, unknown).unwrap()] {
            let text = report.format_failure(&failed);
            assert!(
                text.contains(r#""outcome":"unknown""#) && !text.contains("idempotency"),
                "{text}"
            );
            assert_eq!(report.exit_code_for(&failed), 4);
        }
    }

    #[test]
    fn parses_exported_lines() {
        let full = br#"{"key":"k","revision":7,"created_revision":7,"version":1,"size":1,"content_type":"a/b","expires_in_ms":0,"value":"x"}"#;
        let expected = Operation::put("k", "x")
            .content_type("a/b")
            .ttl(Duration::from_millis(1));
        assert_eq!(ImportLine::parse(full, false).unwrap().0, expected);
        let binary = br#"{"key":"k","value_base64":"AP8="}"#;
        let expected = Operation::put("k", vec![0, 255]).only_if(Condition::Absent);
        assert_eq!(ImportLine::parse(binary, true).unwrap().0, expected);
        for (line, expected) in [
            (
                r#"{"key":"k"}"#,
                "expected exactly one of value and value_base64",
            ),
            (
                r#"{"key":"k","value":"","value_base64":""}"#,
                "expected exactly one of value and value_base64",
            ),
            (r#"{"value":"x"}"#, "missing field `key` at column 13"),
            (
                r#"{"key":"k","value":"x","ttl":"1s"}"#,
                "unknown field `ttl`",
            ),
            ("foo", "invalid JSON: expected ident at column 2"),
            (r#"{"key":"k","value_base64":"*"}"#, "value_base64: "),
        ] {
            let reason = ImportLine::parse(line.as_bytes(), false).unwrap_err();
            assert!(reason.starts_with(expected), "{line}: {reason}");
        }
    }
}
