//! `hearth age get`

use hearth_client::client::Client;

use crate::support::arguments::ConsistencyArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Lists the ages stored under a name, oldest entry first. The list is empty for an unknown name.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json: [[\"name\",age],…], empty for an unknown name.")]
pub struct Get {
    /// Name of the age list
    pub name: String,
    #[command(flatten)]
    read_args: ConsistencyArgs,
}

impl Get {
    /// Fetches and prints the age list.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let ages = client.list_ages(&self.name, self.read_args.consistency()).await?;
        match output.format {
            Format::Json => output.json(&ages),
            Format::Table if ages.is_empty() => {
                output.line(&format!("no ages for {:?}", self.name))
            }
            Format::Table => {
                let rows = ages.into_iter().map(|(name, age)| [name, age.to_string()]).collect();
                output.table(["NAME", "AGE"], rows)
            }
        }
    }
}
