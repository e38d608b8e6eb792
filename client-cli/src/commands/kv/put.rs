//! `hearth kv put`

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ArgGroup;
use hearth_client::client::Client;
use hearth_client::error::{Code, Error};
use hearth_client::kv;
use hearth_client::kv::Condition;

use crate::support::arguments::{FenceArgs, IdempotencyArgs, if_match};
use crate::support::duration;
use crate::support::failure::Failure;
use crate::support::input::read_input;
use crate::support::output::Output;

/// Sets a key to a value.
#[derive(Debug, clap::Args)]
#[command(override_usage = "hearth kv put [OPTIONS] <KEY> <VALUE | --file <FILE>>")]
#[command(after_help = "With -o json: {\"key\",\"revision\",\"created\"}.")]
#[command(group(ArgGroup::new("source").required(true).args(["value", "file"])))]
pub struct Put {
    /// Key to write
    pub key: String,
    /// Value to store; `-` reads it from stdin
    #[arg(allow_negative_numbers = true)]
    pub value: Option<String>,
    /// Read the value from this file; `-` reads from stdin
    #[arg(long)]
    pub file: Option<PathBuf>,
    /// Expire the key after this duration, e.g. 500ms, 30s, 2m or 7d [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_long)]
    pub ttl: Option<Duration>,
    /// Keep the key's expiry time or session, which a put otherwise removes
    #[arg(long, conflicts_with = "ttl")]
    pub keep_expiry: bool,
    /// Write only if the key has this revision; `*` matches any existing key
    #[arg(long, value_name = "REVISION", value_parser = if_match)]
    pub if_match: Option<Condition>,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_match")]
    pub if_absent: bool,
    /// Media type to store with the value [default: text/plain for UTF-8, otherwise
    /// application/octet-stream]
    #[arg(long, value_name = "TYPE")]
    pub content_type: Option<String>,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
    #[command(flatten)]
    fencing: FenceArgs,
}

impl Put {
    /// Reads the value, stores it, and prints the new revision.
    pub async fn run(mut self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let bytes = self.read_value()?;
        let content_type =
            self.content_type.take().unwrap_or_else(|| guess_content_type(&bytes).to_owned());
        let options = kv::PutOptions {
            content_type: Some(content_type),
            ttl: self.ttl,
            keep_expiry: self.keep_expiry,
            only_if: if self.if_absent { Some(Condition::Absent) } else { self.if_match },
            idempotency_key: Some(self.idempotency.key_or_random()),
        };
        let written =
            client.kv_put(&self.key, bytes, &options).await.map_err(|error| match error {
                Error::Api(problem)
                    if self.if_absent && problem.has_code(Code::PreconditionFailed) =>
                {
                    Failure::KeyExists { key: self.key.clone(), revision: problem.current_revision }
                }
                other => other.into(),
            })?;
        let action = if written.created { "created" } else { "updated" };
        output.json_or_line(&written, &format!("{action}, revision {}", written.revision))
    }

    /// Reads the value from the argument, a file or stdin.
    fn read_value(&mut self) -> Result<Vec<u8>, Failure> {
        match (self.value.take(), self.file.take()) {
            (Some(value), _) if value != "-" => Ok(value.into_bytes()),
            (_, file) => read_input(file.as_deref().unwrap_or(Path::new("-"))),
        }
    }
}

/// Returns the default media type for a value.
fn guess_content_type(bytes: &[u8]) -> &'static str {
    if std::str::from_utf8(bytes).is_ok() {
        "text/plain; charset=utf-8"
    } else {
        "application/octet-stream"
    }
}
