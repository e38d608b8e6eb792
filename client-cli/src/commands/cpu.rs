//! `hearth cpu`: sums of random numbers.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Computes the sum of 100,000 random numbers from 0 to 100 on a node, and prints it.
#[derive(Debug, clap::Args)]
#[command(after_help = "With -o json: a number, or with --count an array of numbers.")]
pub struct Cpu {
    /// Number of sums to print, one per line (at most 1000)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub count: Option<u16>,
}

impl Cpu {
    /// Requests and prints the sums.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Some(count) = self.count else {
            return output.json(&client.cpu().await?);
        };
        let sums = client.cpu_sums(count).await?;
        match output.format {
            Format::Json => output.json(&sums),
            Format::Table => sums.iter().try_for_each(|sum| output.json(sum)),
        }
    }
}
