//! `hearth local-program`: runs a node's local program once.

use std::path::PathBuf;

use hearth_client::client::Client;
use hearthdb_model::terminal::shell_flag;

use crate::support::failure::Failure;
use crate::support::input::read_input;
use crate::support::output::{Format, Output};

/// Runs a node's local program and prints its exit code, in either output format.
#[derive(Debug, clap::Args)]
pub struct LocalProgram {
    /// Pass this file, or stdin for -, to the program, and print its output instead. Exits with code 1
    /// unless the program exits with 0. The nodes need compute.local_program_post
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
}

impl LocalProgram {
    /// Without input, the program's exit code is the result, and does not become that of `hearth`.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Some(path) = self.input else {
            return output.json(&client.local_program().await?);
        };
        if output.format == Format::Json {
            let reason = "--input prints the program's own output, so it has no JSON format";
            return Err(Failure::Usage(reason.to_owned()));
        }
        let run = client.local_program_with_input(read_input(&path)?).await?;
        output.bytes(&run.stdout)?;
        if run.exit_status == 0 {
            return Ok(());
        }
        Err(Failure::Failed(format!(
            "the program exited with status {}. For its error output, run: hearth logs {}",
            run.exit_status,
            shell_flag("--request-id", &run.request_id)
        )))
    }
}
