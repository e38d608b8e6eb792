//! `hearth elect`

use std::ffi::OsString;

use hearth_client::client::Client;
use hearth_client::locks::LockRequest;

use crate::support::failure::Failure;
use crate::support::locked_command::{LockOptions, LockedCommand};
use crate::support::output::Output;

/// Campaigns in an election and runs a command while holding leadership. Publishes a value, such as
/// an address, to observers.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: hearth elect scheduler 10.0.0.7:9000 -- ./scheduler\n\
        Other clients can read the leader with GET /v1/elections/scheduler, and follow changes \
        with ?watch=true.\n\
        Otherwise this behaves like `hearth lock`: the leader of the election `scheduler` holds \
        the lock `scheduler`.")]
pub struct Elect {
    /// Name of the election
    pub name: String,
    /// Value to publish while leading, up to 4,096 bytes
    pub value: String,
    #[command(flatten)]
    options: LockOptions,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

impl Elect {
    /// Campaigns for leadership and runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Self { name, value, options, command } = self;
        let request = LockRequest { permits: 1, value: Some(value) };
        LockedCommand::new(client, name, request, options, command)?.run(output).await
    }
}
