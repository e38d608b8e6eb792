//! `hearth kv import`

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Deserialize;
use serde_json::json;

use crate::batch::{BODY_BYTES_MAX, Done, OPERATIONS_MAX, Operation};
use crate::client::Client;
use crate::commands::arguments::Fencing;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::error::{Error, Problem};
use crate::idempotency::IdempotencyKey;
use crate::kv::Condition;

/// A value of 1 MiB whose every byte is escaped, and what else is on its line.
const LINE_BYTES_MAX: u64 = 8 << 20;
/// As of a command that Ctrl-C ends by itself.
const EXIT_INTERRUPTED: u8 = 130;
/// Bytes of an operation as JSON without its key, value and media type.
const OPERATION_BYTES: usize = 200;

/// Sets keys from lines of JSON, as `hearth kv export` writes them. Goes on after a node fails, and says where to go on after
/// anything else.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A line is an object with key, value (text) or value_base64, and if wanted content_type and expires_in_ms, after which the \
key goes away by itself. The exported fields revision, created_revision and size are accepted but not restored. \
Any other field is an error.

Keys that are there are overwritten, and others left alone. With -o json: {\"set\",\"kept\",\"lines\"}.")]
pub struct Import {
    /// The file with the lines; `-` is stdin
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Begin behind this line
    #[arg(long, value_name = "LINE", default_value_t = 0, hide_default_value = true)]
    pub after_line: u64,
    /// Leave keys alone that are there
    #[arg(long)]
    pub keep: bool,
    /// The lock that the write depends on.
    #[command(flatten)]
    pub fencing: Fencing,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    key: String,
    value: Option<String>,
    value_base64: Option<String>,
    content_type: Option<String>,
    expires_in_ms: Option<u64>,
    #[serde(rename = "revision")]
    _revision: Option<u64>,
    #[serde(rename = "created_revision")]
    _created_revision: Option<u64>,
    #[serde(rename = "size")]
    _size: Option<u64>,
}

impl Line {
    /// The operation, and about how long it is as JSON.
    fn read(text: &[u8], keep: bool) -> Result<(Operation, usize), String> {
        let line: Self = serde_json::from_slice(text).map_err(|error| {
            // Of its lines there is one.
            let reason = error.to_string().replace("at line 1 column", "at column");
            if error.is_data() { reason } else { format!("no JSON: {reason}") }
        })?;
        let value = match (line.value, line.value_base64) {
            (Some(text), None) => Bytes::from(text),
            (None, Some(base64)) => {
                BASE64.decode(base64).map_err(|error| format!("value_base64: {error}"))?.into()
            }
            _ => return Err("exactly one of value, value_base64".to_owned()),
        };
        let texts = 6 * line.key.len() + 2 * line.content_type.as_ref().map_or(0, String::len);
        let bytes = OPERATION_BYTES + texts + value.len().div_ceil(3) * 4;
        let mut operation = Operation::put(line.key, value);
        if let Some(content_type) = line.content_type {
            operation = operation.content_type(content_type);
        }
        if let Some(ms) = line.expires_in_ms {
            // One that is about to go has to go as well.
            operation = operation.ttl(Duration::from_millis(ms.max(1)));
        }
        if keep {
            operation = operation.only_if(Condition::Absent);
        }
        Ok((operation, bytes))
    }
}

/// Operations that wait to be sent, and the lines that they are from.
#[derive(Default)]
struct Waiting {
    operations: Vec<Operation>,
    lines: Vec<u64>,
    bytes: usize,
}

/// What was done so far.
#[derive(Default)]
struct Progress {
    set: u64,
    kept: u64,
    /// All up to this line are done.
    line: u64,
}

impl Import {
    /// Reads and sends all lines.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.apply(client)?;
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
        let mut progress = Progress { line: self.after_line, ..Progress::default() };
        let sent = tokio::select! {
            sent = self.send(client, BufReader::new(source), &bar, &mut progress) => sent,
            _ = tokio::signal::ctrl_c() => Err(Failure::Exit(EXIT_INTERRUPTED)),
        };
        bar.finish_and_clear();
        let Progress { set, kept, line } = progress;
        if let Err(error) = sent {
            output.note(&format!("{set} keys are set; to go on: --after-line {line}"));
            return Err(error);
        }
        match output.format {
            Format::Json => output.json(&json!({"set": set, "kept": kept, "lines": line})),
            Format::Table if self.keep => output.line(&format!("{set} keys set, {kept} were there")),
            Format::Table => output.line(&format!("{set} keys set")),
        }
    }

    async fn send(
        &self,
        client: &Client,
        mut source: impl BufRead,
        bar: &ProgressBar,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let (mut waiting, mut text) = (Waiting::default(), Vec::new());
        for number in 1u64.. {
            text.clear();
            let read = source.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut text);
            let read =
                read.map_err(|error| Failure::Failed(format!("cannot read line {number}: {error}")))?;
            if read == 0 {
                break;
            }
            bar.inc(read as u64);
            if read as u64 == LINE_BYTES_MAX && text.last() != Some(&b'\n') {
                waiting.send(client, progress).await?;
                return Err(Failure::Failed(format!("line {number}: longer than {LINE_BYTES_MAX} bytes")));
            }
            if number <= self.after_line || text.trim_ascii().is_empty() {
                continue;
            }
            let (operation, bytes) = match Line::read(&text, self.keep) {
                Ok(read) => read,
                Err(reason) => {
                    waiting.send(client, progress).await?;
                    return Err(Failure::Failed(format!("line {number}: {reason}")));
                }
            };
            if waiting.operations.len() == OPERATIONS_MAX || waiting.bytes + bytes > BODY_BYTES_MAX {
                waiting.send(client, progress).await?;
            }
            waiting.operations.push(operation);
            waiting.lines.push(number);
            waiting.bytes += bytes;
        }
        waiting.send(client, progress).await
    }
}

impl Waiting {
    /// Sends them, and begins anew.
    async fn send(&mut self, client: &Client, progress: &mut Progress) -> Result<(), Failure> {
        let Self { mut operations, lines, .. } = std::mem::take(self);
        if operations.is_empty() {
            return Ok(());
        }
        // A node refuses the whole request for one operation that is wrong.
        let mut wrong = None;
        let results = loop {
            let refused = match client.batch(&operations, Some(&IdempotencyKey::random())).await {
                Ok(results) => break results,
                Err(error) => error,
            };
            let Some((at, reason)) = refused_operation(&refused).filter(|_| wrong.is_none()) else {
                return Err(without_key(refused).into());
            };
            wrong = lines.get(at).map(|line| format!("line {line}: {reason}"));
            operations.truncate(at);
            if operations.is_empty() {
                break Vec::new();
            }
        };
        let mut first = None;
        for (result, line) in results.into_iter().zip(lines) {
            match result {
                Done::Failed { code, .. } if code == "precondition_failed" => progress.kept += 1,
                result => match failure(line, result) {
                    Some(failed) => _ = first.get_or_insert(failed),
                    None => progress.set += 1,
                },
            }
            if first.is_none() {
                progress.line = line;
            }
        }
        first.or(wrong.map(Failure::Failed)).map_or(Ok(()), Err)
    }
}

/// Why the key on `line` was not set, or that nobody knows whether it was; `None` when it was.
fn failure(line: u64, result: Done) -> Option<Failure> {
    let Done::Failed { status, code, detail, retryable, outcome } = result else { return None };
    let problem = Problem {
        status,
        title: format!("line {line}"),
        detail,
        code,
        retryable,
        outcome,
        request_id: String::new(),
        retry_after: None,
        current_revision: None,
        oldest_revision: None,
        risk: None,
    };
    Some(Error::Api(Box::new(problem)).into())
}

/// The same without an idempotency key: it was drawn for one request, and nobody can give it again.
fn without_key(error: Error) -> Error {
    match error {
        Error::OutcomeUnknown { endpoint, reason, .. } => {
            Error::OutcomeUnknown { endpoint, reason, idempotency_key: None }
        }
        error => error,
    }
}

/// The place and the reason in a refusal like `operations[17]: key: empty`.
fn refused_operation(error: &Error) -> Option<(usize, &str)> {
    let Error::Api(problem) = error else { return None };
    let (at, reason) = problem.detail.strip_prefix("operations[")?.split_once(']')?;
    Some((at.parse().ok()?, reason.trim_start_matches([':', ' '])))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::Cli;
    use crate::commands::ending::Ending;
    use crate::error::Outcome;

    #[test]
    fn it_is_told_when_nobody_knows_whether_keys_were_set() {
        let ending = Ending::of(&Cli::try_parse_from(["hearth", "-o", "json", "kv", "import"]).unwrap());
        let unanswered = without_key(Error::OutcomeUnknown {
            endpoint: "a:1".parse().unwrap(),
            reason: "no answer came in time".to_owned(),
            idempotency_key: Some(IdempotencyKey::random()),
        });
        let unknown = Done::Failed {
            status: 504,
            code: "outcome_unknown".to_owned(),
            detail: "no majority has it on disk yet".to_owned(),
            retryable: false,
            outcome: Outcome::Unknown,
        };
        for failed in [Failure::from(unanswered), failure(7, unknown).unwrap()] {
            let text = ending.text(&failed);
            assert!(text.contains(r#""outcome":"unknown""#) && !text.contains("idempotency"), "{text}");
            assert_eq!(ending.code(&failed), 4);
        }
    }

    #[test]
    fn lines_of_an_export() {
        let full = br#"{"key":"k","revision":7,"created_revision":7,"size":1,"content_type":"a/b","expires_in_ms":0,"value":"x"}"#;
        let expected = Operation::put("k", "x").content_type("a/b").ttl(Duration::from_millis(1));
        assert_eq!(Line::read(full, false).unwrap().0, expected);
        let binary = br#"{"key":"k","value_base64":"AP8="}"#;
        let expected = Operation::put("k", vec![0, 255]).only_if(Condition::Absent);
        assert_eq!(Line::read(binary, true).unwrap().0, expected);
        for (line, expected) in [
            (r#"{"key":"k"}"#, "exactly one of value, value_base64"),
            (r#"{"key":"k","value":"","value_base64":""}"#, "exactly one of value, value_base64"),
            (r#"{"value":"x"}"#, "missing field `key` at column 13"),
            (r#"{"key":"k","value":"x","ttl":"1s"}"#, "unknown field `ttl`"),
            ("foo", "no JSON: expected ident at column 2"),
            (r#"{"key":"k","value_base64":"*"}"#, "value_base64: "),
        ] {
            let reason = Line::read(line.as_bytes(), false).unwrap_err();
            assert!(reason.starts_with(expected), "{line}: {reason}");
        }
    }
}
