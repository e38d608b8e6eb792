//! `hearth index drop`

use hearth_client::client::Client;
use hearth_client::indexes::IndexState;

use super::wait::wait_while;
use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::output::Output;

const REBUILD_NOTE: &str = "A running application that declares the index builds it again.";

/// Removes an index, and keeps its rows.
#[derive(Debug, clap::Args)]
#[command(after_help = REBUILD_NOTE)]
pub struct DropIndex {
    /// Index name, as shown by `hearth index list`
    pub name: String,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
}

impl DropIndex {
    /// Asks for confirmation, and drops the index.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let Self { name, yes } = self;
        if !yes {
            confirm(&format!(
                "Queries of {name} will fail, and it will no longer refuse writes. {REBUILD_NOTE} \
                 Drop it?"
            ))?;
        }
        client.drop_index(&name).await?;
        if output.is_terminal() {
            wait_while(client, &name, IndexState::Dropping).await?;
        }
        output.note(&format!("index {name} dropped. {REBUILD_NOTE}"));
        Ok(())
    }
}
