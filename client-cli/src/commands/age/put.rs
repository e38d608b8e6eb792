//! `hearth age put`

use crate::client::Client;
use crate::commands::arguments::{Fencing, Idempotency};
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};

/// Adds an age to the end of the list of a name.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json: {\"name\",\"age\",\"revision\"}.")]
pub struct Put {
    /// The name
    pub name: String,
    /// The age in years, 0 to 150
    #[arg(value_parser = age)]
    pub age: u8,
    /// Makes it safe to send it again.
    #[command(flatten)]
    pub idempotency: Idempotency,
    /// The lock that the write depends on.
    #[command(flatten)]
    pub fencing: Fencing,
}

fn age(text: &str) -> Result<u8, &'static str> {
    let age = text.parse().ok().filter(|age| *age <= 150);
    age.ok_or("expected a whole number from 0 to 150")
}

impl Put {
    /// Adds, and says which revision it got.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.apply(client)?;
        let written = client.age_put(&self.name, self.age, Some(&self.idempotency.key())).await?;
        match output.format {
            Format::Json => output.json(&written),
            Format::Table => output.line(&format!("added, revision {}", written.revision)),
        }
    }
}
