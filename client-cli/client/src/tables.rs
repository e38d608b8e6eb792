//! Tables whose types are not known in advance: `/v1/tables`. A program that knows them should use the
//! typed [`store`](crate::store).

pub use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation};
use hearthdb_api::tables::{CheckRequest, CheckResponse};
pub use hearthdb_api::tables::{
    KeyColumn, KeyType, RowDraft, RowItem, RowPage, RowVerdict, TableIndex, TableList, TableSummary,
};
use hyper::Method;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::kv::Consistency;
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;

const TABLES: &str = "/v1/tables";

/// Selects a page of rows by plain values, such as `148`. The default is the first page of the table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowQuery {
    /// The name of the index that selects and sorts the rows, instead of the primary key.
    pub index: Option<String>,
    /// The values of the leading parts of the key, or fields of the index.
    pub equal: Vec<String>,
    /// The least value of the next part or field, inclusive.
    pub start: Option<String>,
    /// The end of its range, exclusive.
    pub end: Option<String>,
    /// The previous page's [`RowPage::next`].
    pub after: Option<String>,
    /// Maximum number of rows, from 1 to 1,000, or `None` for the server's default.
    pub limit: Option<u16>,
    /// Whether to list in descending order.
    pub reverse: bool,
    /// The revision to read, instead of the current one. An index has no history.
    pub revision: Option<u64>,
    /// Read consistency.
    pub consistency: Consistency,
}

impl Client {
    /// Returns the tables that this client may read.
    pub async fn tables(&self, consistency: Consistency) -> Result<TableList, Error> {
        self.read(consistency.add_to_query(Query::new(TABLES)).finish()).await
    }

    /// Tells whether each of up to 1,000 rows, in up to 4 MiB, has the types of the table with this `prefix`,
    /// and whether the node's application can read it. Writes nothing.
    pub async fn check_rows(
        &self,
        prefix: &str,
        rows: Vec<RowDraft>,
    ) -> Result<Vec<RowVerdict>, Error> {
        let count = rows.len();
        let call = Call::get(RequestKind::Read, resource_path(TABLES, "table", prefix)?);
        let call = Call { method: Method::POST, ..call }.json(&CheckRequest { rows })?;
        let response = self.call(call).await?;
        let CheckResponse { results } = response.json()?;
        if results.len() != count {
            return Err(
                response.protocol_error(format!("{} results for {count} rows", results.len()))
            );
        }
        Ok(results)
    }

    /// Returns a page of the table with this `prefix`. Fails with `not_found` if there is no such table
    /// or index, and with `invalid_parameter` if a value has the wrong type.
    pub async fn table_rows(&self, prefix: &str, rows: &RowQuery) -> Result<RowPage, Error> {
        let query = Query::new(resource_path(TABLES, "table", prefix)?)
            .with_optional("index", rows.index.as_ref());
        let query = rows.equal.iter().fold(query, |query, value| query.with("equal", value));
        let query = query
            .with_optional("start", rows.start.as_ref())
            .with_optional("end", rows.end.as_ref())
            .with_optional("after", rows.after.as_ref())
            .with_optional("limit", rows.limit)
            .with_flag("reverse", rows.reverse)
            .with_optional("revision", rows.revision);
        self.read(rows.consistency.add_to_query(query).finish()).await
    }
}
