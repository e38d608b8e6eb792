//! `hearth age put`

use hearth_client::client::Client;

use crate::support::arguments::{FenceArgs, IdempotencyArgs};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Appends an age to the list stored under a name.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json: {\"name\",\"age\",\"revision\"}.")]
pub struct Put {
    /// Name of the age list
    pub name: String,
    /// Age in years, from 0 to 150
    #[arg(value_parser = parse_age)]
    pub age: u8,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
    #[command(flatten)]
    fencing: FenceArgs,
}

pub(super) fn parse_age(text: &str) -> Result<u8, &'static str> {
    let age = text.parse().ok().filter(|age| *age <= 150);
    age.ok_or("expected an integer from 0 to 150")
}

impl Put {
    /// Appends the age and prints the revision of the write.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let written = client
            .append_age(&self.name, self.age, Some(&self.idempotency.key_or_random()))
            .await?;
        output.json_or_line(&written, &format!("added, revision {}", written.revision))
    }
}
