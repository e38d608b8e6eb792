//! Follows the build or the drop of an index with a progress bar. A script does not wait.

use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::indexes::{IndexInfo, IndexState};

use crate::support::failure::Failure;
use crate::support::progress::progress_bar;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the index `name` has left `state`, and returns it unless it is gone.
pub(crate) async fn wait_while(
    client: &Client,
    name: &str,
    state: IndexState,
) -> Result<Option<IndexInfo>, Failure> {
    let bar = progress_bar(0, "rows");
    loop {
        let index = client.indexes().await?.into_iter().find(|index| index.name == name);
        let Some(IndexInfo { rows, rows_done, entries, .. }) =
            index.as_ref().filter(|it| it.state == state)
        else {
            return Ok(index);
        };
        let (done, total) = if state == IndexState::Dropping {
            let total = bar.length().unwrap_or_default().max(*entries);
            (total - entries, total)
        } else {
            (*rows_done, *rows)
        };
        bar.set_length(total);
        bar.set_position(done);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
