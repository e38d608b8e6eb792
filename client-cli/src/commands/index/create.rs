//! `hearth index create`

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

/// Starts to build an index, unless it exists.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
        hearth index create users/:unique:email\n  \
        hearth index create payment/:by:customer_id,paid_at::time\n\n\
        A timestamp needs the cast ::time, and a decimal ::number. Once it is ready, the index refuses \
        the writes that it cannot index. An application declares its own indexes with App::index.")]
pub struct Create {
    /// PREFIX:by:FIELDS or PREFIX:unique:FIELDS, with 1 to 4 fields
    pub name: String,
}

impl Create {
    /// Declares the index.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        client.create_index(&self.name).await?;
        output.note(&format!("index {} declared. See `hearth index list`", self.name));
        Ok(())
    }
}
