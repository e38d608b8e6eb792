//! `hearth kv get`

use std::path::PathBuf;

use bytes::Bytes;
use hearth_client::client::Client;
use hearth_client::kv::Value;
use hearth_client::list::ListOptions;
use serde::Serialize;

use super::format::{ValueOutput, to_millis};
use crate::data::moment::PastArgs;
use crate::support::arguments::ConsistencyArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Prints the exact bytes of a value. On a terminal, adds a missing final newline and does not
/// print binary values.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exits with code 3 if the key does not exist, 5 if the revision has been \
        compacted, and 6 if --revision does not exist yet.\n\
        With -o json: \
        {\"key\",\"revision\",\"version\",\"content_type\",\"size\",\"expires_in_ms\",\"value\"}. \
        expires_in_ms is omitted if the key has no TTL. A value that is not UTF-8 is returned as \
        \"value_base64\" instead of \"value\". With --out-file, both are omitted.")]
pub struct Get {
    /// Key to read
    pub key: String,
    #[command(flatten)]
    past: PastArgs,
    #[command(flatten)]
    read_args: ConsistencyArgs,
    /// Write the value to this file, overwriting it; `-` writes to stdout even if the value is
    /// binary
    #[arg(long, value_name = "FILE")]
    pub out_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct GetOutput<'a> {
    key: &'a str,
    revision: u64,
    version: u64,
    content_type: Option<&'a str>,
    size: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u64>,
    #[serde(flatten)]
    value: ValueOutput<'a>,
}

impl Get {
    /// Fetches and prints the value.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let consistency = self.read_args.consistency();
        // The range of just this key, which may be all that the client is allowed to read.
        let (start, end) = (Some(self.key.clone()), Some(format!("{}\0", self.key)));
        let keys = ListOptions { start, end, ..ListOptions::default() };
        let value = match self.past.resolve(&keys, client, output).await? {
            Some(revision) => client.kv_get_at(&self.key, revision, consistency).await?,
            None => client.kv_get(&self.key, consistency).await?,
        };
        let value = value.ok_or_else(|| Failure::KeyNotFound(self.key.clone()))?;
        let file = self.out_file.as_ref().filter(|path| path.as_os_str() != "-");
        if let Some(path) = file {
            std::fs::write(path, &value.bytes)
                .map_err(|error| Failure::file("write", path, error))?;
        }
        match (output.format, file) {
            (Format::Json, _) => {
                output.json(&self.to_output(&value, file.is_none().then_some(&value.bytes)))
            }
            (Format::Table, None) if self.out_file.is_some() => output.bytes(&value.bytes),
            (Format::Table, None) => output.value(&value.bytes),
            (Format::Table, Some(path)) => output.line(&format!(
                "wrote {} bytes of revision {} to {}",
                value.bytes.len(),
                value.revision,
                path.display()
            )),
        }
    }

    /// Builds the JSON output. `bytes` is `None` if the value was written to a file.
    fn to_output<'a>(&'a self, value: &'a Value, bytes: Option<&'a Bytes>) -> GetOutput<'a> {
        GetOutput {
            key: &self.key,
            revision: value.revision,
            version: value.version,
            content_type: value.content_type.as_deref(),
            size: value.bytes.len(),
            expires_in_ms: to_millis(value.expires_in),
            value: ValueOutput::new(bytes.map(|bytes| &**bytes)),
        }
    }
}
