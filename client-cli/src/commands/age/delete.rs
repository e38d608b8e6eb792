//! `hearth age delete`

use serde::Serialize;

use crate::client::Client;
use crate::commands::arguments::{Fencing, Idempotency};
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};

/// Forgets every age of a name; not an error when there is none.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Succeeds also when there is none. With -o json: {\"name\",\"deleted\":true}.")]
pub struct Delete {
    /// The name
    pub name: String,
    /// Makes it safe to send it again.
    #[command(flatten)]
    pub idempotency: Idempotency,
    /// The lock that the write depends on.
    #[command(flatten)]
    pub fencing: Fencing,
}

#[derive(Serialize)]
struct Shown<'a> {
    name: &'a str,
    deleted: bool,
}

impl Delete {
    /// Deletes, and says so.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.apply(client)?;
        client.age_delete(&self.name, Some(&self.idempotency.key())).await?;
        match output.format {
            Format::Json => output.json(&Shown { name: &self.name, deleted: true }),
            Format::Table => output.line("deleted"),
        }
    }
}
