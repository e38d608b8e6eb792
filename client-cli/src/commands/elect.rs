//! `hearth elect`

use std::ffi::OsString;

use crate::client::Client;
use crate::commands::failure::Failure;
use crate::commands::holding::{HoldOptions, Holding};
use crate::commands::output::Output;
use crate::locks::Wanted;

/// Runs a command while it leads, and tells everybody who asks a value: where it is, for instance.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
For instance: hearth elect scheduler 10.0.0.7:9000 -- ./scheduler
Others ask GET /v1/elections/scheduler who leads, and with ?watch=true are told of each change.
All else is as for `hearth lock`: who leads the election `scheduler` holds the lock `scheduler`.")]
pub struct Elect {
    /// The election
    pub name: String,
    /// What to announce, up to 4,096 bytes
    pub value: String,
    #[command(flatten)]
    options: HoldOptions,
    /// What to run
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

impl Elect {
    /// Stands for election, and runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Self { name, value, options, command } = self;
        let wanted = Wanted { permits: 1, value: Some(value) };
        Holding::new(client, name, wanted, options, command)?.run(output).await
    }
}
