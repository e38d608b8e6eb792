//! `hearth kv export`

use hearth_client::client::Client;

use super::list::List;
use crate::support::arguments::ConsistencyArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Prints keys and values as JSON lines, for `hearth kv import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The output is the same as that of `hearth kv list --all --values -o json`. Keys \
        are read page by page, so concurrent writes may or may not be included. For a consistent \
        snapshot of the entire store, use `hearth backup save`."
)]
pub struct Export {
    /// Key prefix [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// Read consistency of the first page. Later pages are at least as recent.
    #[command(flatten)]
    pub read_args: ConsistencyArgs,
}

impl Export {
    /// Prints all matching keys.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        output.format = Format::Json;
        let list = List {
            prefix: self.prefix,
            after: None,
            limit: u64::MAX,
            all: true,
            reverse: false,
            values: true,
            keys_only: false,
            read_args: self.read_args,
        };
        list.run(client, output).await
    }
}
