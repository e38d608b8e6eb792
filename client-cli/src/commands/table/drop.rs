//! `hearth table drop`

use hearth_client::client::Client;
use hearth_client::cluster::Member;
use hearth_client::indexes::IndexState;
use hearth_client::kv::Consistency;
use hearth_client::tables::{TableList, TableSummary};
use hearth_client::txn::{Op, Txn};
use hearthdb_api::tables::{CATALOG_PREFIX, OWN_PREFIX, is_inside};
use serde_json::json;

use crate::data::dropped_table::DroppedTable;
use crate::data::tables::require_table;
use crate::support::bulk_write::send;
use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::paged_delete::delete_in_pages;
use crate::support::text::format_count;

/// Removes a table of any size.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Removes the rows in pages, the entry in the catalog, and then the indexes. It is \
        not atomic; if it is interrupted, repeat it. It refuses a table that the application on a member \
        declares. To keep a copy, run `hearth table export` first.\n\n\
        With -o json: {\"prefix\",\"rows\",\"indexes\"}."
)]
pub struct DropTable {
    /// Name or prefix of the table
    table: String,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Proceed although a member cannot tell which tables it declares
    #[arg(long)]
    force: bool,
}

impl DropTable {
    /// Checks that the table is unused, asks for confirmation, and removes it.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let tables = client.tables(Consistency::Linearizable).await?;
        let table = require_table(&tables, &self.table)?;
        let TableSummary { name, prefix, .. } = table;
        let members = client.cluster().await?.members;
        self.check_unused(table, &tables, &members)
            .map_err(|reason| Failure::Failed(format!("{name} was not dropped: {reason}")))?;
        let indexes = table.indexes.len();
        let describe = |rows| {
            let noun = if indexes == 1 { "index" } else { "indexes" };
            format!("{} and {indexes} {noun}", format_count(rows, "row"))
        };
        if !self.yes {
            confirm(&format!("Drop {name}, with {}?", describe(table.rows)))?;
        }
        // Only an admin may drop an index, or list the tokens. Any other principal must fail before it
        // has deleted a row.
        if indexes > 0 {
            client.tokens().await?;
        }
        // The removal of an index would rewrite each row that still exists.
        let rows = delete_in_pages(client, prefix, output).await?.keys;
        // A table is listed for as long as it has an index, so the command can still be repeated.
        send(client, &entry_deletion(table)).await?;
        for index in &table.indexes {
            client.drop_index(&index.name).await?;
        }
        output.json_or_line(
            &json!({"prefix": prefix, "rows": rows, "indexes": indexes}),
            &format!("dropped {name}, with {}", describe(rows)),
        )
    }

    fn check_unused(
        &self,
        table: &TableSummary,
        tables: &TableList,
        members: &[Member],
    ) -> Result<(), String> {
        let overlaps =
            |other: &str| other.starts_with(&table.prefix) || table.prefix.starts_with(other);
        if overlaps(OWN_PREFIX) {
            return Err(format!(
                "it has Hearth's own rows under {OWN_PREFIX}. For jobs, use `hearth queue`"
            ));
        }
        for Member { name, tables: declared, .. } in members {
            if let Some(prefix) = declared.iter().flatten().find(|prefix| overlaps(prefix)) {
                return Err(format!(
                    "the application on {name} declares {prefix}. Deploy a release without it on every \
                     node first"
                ));
            }
        }
        if let Some(inner) =
            tables.items.iter().find(|other| is_inside(&other.prefix, &table.prefix))
        {
            return Err(format!("it contains the table {}. Drop that first", inner.prefix));
        }
        match members.iter().find(|member| member.tables.is_none() && !member.awaited) {
            Some(Member { name, .. }) if !self.force => Err(format!(
                "{name} may declare it, but is unreachable or has not started its application. \
                 Correct that, or pass --force"
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the transaction that deletes the table's entry, and records its indexes in the history.
fn entry_deletion(table: &TableSummary) -> Txn {
    let key = format!("{CATALOG_PREFIX}{}", table.prefix);
    let ready = table.indexes.iter().filter(|index| index.state == IndexState::Ready);
    let dropped_indexes = Vec::from_iter(ready.map(|index| index.name.clone()));
    let record = (!dropped_indexes.is_empty()).then(|| {
        let json = json!(DroppedTable { dropped_indexes }).to_string();
        Op::put(key.clone(), json.into(), None, None, None)
    });
    Txn::unconditional(Vec::from_iter(record.into_iter().chain([Op::Delete { key }])))
}
