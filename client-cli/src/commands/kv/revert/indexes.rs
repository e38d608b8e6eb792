//! Brings back the indexes of a table whose drop is undone.

use std::collections::BTreeSet;

use hearth_client::client::Client;
use hearth_client::indexes::IndexState;
use hearthdb_api::tables::CATALOG_PREFIX;
use hearthdb_model::index::IndexDefinition;

use super::plan::Plan;
use crate::commands::index::list::describe;
use crate::commands::index::wait::wait_while;
use crate::data::dropped_table::DroppedTable;
use crate::support::failure::Failure;

/// Returns the names of the indexes that the pending transactions of `plan` have dropped.
pub(super) fn find_dropped(plan: &mut Plan) -> Result<BTreeSet<String>, Failure> {
    let mut names = BTreeSet::new();
    if plan.header.is_redo {
        return Ok(names);
    }
    // The values are read from the file.
    plan.file.flush()?;
    for &number in plan.steps.iter().flat_map(|step| &step.edits) {
        let edit = &plan.edits[number];
        if let Some(prefix) = edit.key.strip_prefix(CATALOG_PREFIX)
            && edit.is_pending()
            && let Some(version) = plan.values(number)?.current
            && let Ok(DroppedTable { dropped_indexes }) = serde_json::from_slice(version.bytes())
        {
            // Any client can write the catalog.
            let is_own = |name: &String| {
                name.parse::<IndexDefinition>().is_ok_and(|index| index.prefix() == prefix)
            };
            names.extend(dropped_indexes.into_iter().filter(is_own));
        }
    }
    Ok(names)
}

/// Creates the indexes, and waits until they are ready. This precedes the rows, so that those are never
/// without their unique index.
pub(super) async fn create(names: &BTreeSet<String>, client: &Client) -> Result<(), Failure> {
    for name in names {
        client.create_index(name).await?;
        match wait_while(client, name, IndexState::Building).await? {
            Some(index) if index.state == IndexState::Ready => {}
            Some(index) => return Err(Failure::Failed(describe(&index))),
            None => {
                return Err(Failure::Failed(format!("index {name} was dropped during its build")));
            }
        }
    }
    Ok(())
}
