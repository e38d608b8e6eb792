//! `hearth age delete`

use hearth_client::client::Client;
use serde::Serialize;

use crate::support::arguments::{FenceArgs, IdempotencyArgs};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Deletes all ages stored under a name. Succeeds even if there are none.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Age lists have no history: only a backup can bring one back, with `hearth backup \
        export`. Succeeds even if the name has no ages.\n\
        With -o json: {\"name\",\"deleted\":true}."
)]
pub struct Delete {
    /// Name of the age list
    pub name: String,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
    #[command(flatten)]
    fencing: FenceArgs,
}

#[derive(Serialize)]
struct DeleteOutput<'a> {
    name: &'a str,
    deleted: bool,
}

impl Delete {
    /// Deletes the age list and prints a confirmation.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        client.delete_ages(&self.name, Some(&self.idempotency.key_or_random())).await?;
        output.json_or_line(&DeleteOutput { name: &self.name, deleted: true }, "deleted")
    }
}
