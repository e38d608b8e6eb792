//! Tables whose types are not known in advance: `/v1/tables`. A program that knows them should use the
//! typed [`store`](crate::store).

use std::borrow::Cow;

pub use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation};
use hearthdb_api::encoding::Base64;
use hearthdb_api::tables::{CheckRequest, CheckResponse};
pub use hearthdb_api::tables::{
    KeyColumn, KeyType, RowDraft, RowItem, RowPage, RowVerdict, TableIndex, TableList, TableSummary,
};
use hyper::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::client::{Call, Client};
use crate::connection::HttpResponse;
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

/// A page whose rows are not decoded yet, so that the next one can be requested first.
#[derive(Debug)]
pub struct RawRowPage {
    /// The value of [`RowQuery::after`] for the next page, or `None` on the last.
    pub next: Option<String>,
    response: HttpResponse,
}

/// A row that borrows from its page.
#[derive(Debug, Deserialize)]
pub struct RawRow<'a> {
    /// The stored key. Bytes that are not UTF-8 are replaced.
    #[serde(borrow)]
    pub key: Cow<'a, str>,
    primary_key: Option<IgnoredAny>,
    #[serde(borrow)]
    row: Option<&'a RawValue>,
    value: Option<Base64<Vec<u8>>>,
}

impl RawRow<'_> {
    /// Returns whether the key has the types of the table's primary key.
    pub fn has_primary_key(&self) -> bool {
        self.primary_key.is_some()
    }

    /// Returns the stored value, which need not be JSON.
    pub fn value(&self) -> &[u8] {
        match (self.row, &self.value) {
            (Some(json), _) => json.get().as_bytes(),
            (None, Some(bytes)) => &bytes.0,
            (None, None) => b"null",
        }
    }
}

impl RawRowPage {
    /// Decodes the rows.
    pub fn rows(&self) -> Result<Vec<RawRow<'_>>, Error> {
        #[derive(Deserialize)]
        struct Page<'a> {
            #[serde(borrow)]
            items: Vec<RawRow<'a>>,
            next: Option<String>,
        }
        Ok(self.response.decode_page::<Page<'_>>(|page| page.next == self.next)?.items)
    }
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
        self.read(rows_path(prefix, rows)?).await
    }

    /// Like [`Client::table_rows`], for a reader of many pages.
    pub async fn raw_table_rows(&self, prefix: &str, rows: &RowQuery) -> Result<RawRowPage, Error> {
        let response = self.call(Call::get(RequestKind::Read, rows_path(prefix, rows)?)).await?;
        Ok(RawRowPage { next: response.peek_next()?, response })
    }
}

fn rows_path(prefix: &str, rows: &RowQuery) -> Result<String, Error> {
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
    Ok(rows.consistency.add_to_query(query).finish())
}
