//! `POST /v1/tables/{table}`: checks rows before a tool writes them.
//!
//! The catalog knows that a column is an integer, but only its Rust type knows that 300 is too large for
//! it. A node therefore also decodes each row as its application does.

use std::panic::{AssertUnwindSafe, catch_unwind};

use axum::body::Body;
use axum::response::Response;
use hearthdb_api::tables::{
    CHECK_BYTES_MAX, CHECKED_ROWS_MAX, CheckRequest, CheckResponse, RowDraft, RowVerdict,
    TableSummary,
};
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_store::schema::{TableDeclaration, check_row, set_columns};

use super::read_table;
#[cfg(test)]
use super::rows::TablePath;
use crate::extract::body::{ReceivedBody, invalid_body, read_json, receive, strip_bom};
use crate::extract::{RequestHead, path};
use crate::openapi::errors;

/// Maximum number of columns that one draft sets. Each takes a pass over the row.
const CHANGES_MAX: usize = 100;
/// Upper bound on the JSON size of a result without its row.
const VERDICT_JSON_BYTES: usize = 2048;
/// Bytes in Base64 grow threefold as an array, and are held as a row and in the response.
const GROWTH_FACTOR: usize = 6;

errors!(CheckErrors: InvalidName, InvalidParameter, InvalidBody, NotFound, BodyTooLarge, KeyTooLong,
    Overloaded, NoLeader, ReadFailed);

/// Check rows
///
/// Tells whether each row has the types of the table's columns, and whether the application on this
/// node can read it. With `set`, it changes columns first, and returns the new row. **It writes
/// nothing.** To store a row, put it with `If-Match`.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/tables/{table}", tag = "tables", operation_id = "table_check",
    params(TablePath),
    request_body(content = CheckRequest, description = "At most 4 MiB"),
    responses((status = 200, description = "The results", body = CheckResponse), CheckErrors),
))]
pub(crate) async fn check(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    reject_query(&head.uri)?;
    let table = read_table(&caller, Consistency::Linearizable, &path::table(&head.uri)?).await?;
    let ReceivedBody { bytes, mut reservation } =
        receive(&caller, "body", &head.headers, body, CHECK_BYTES_MAX).await?;
    let CheckRequest { rows } = read_json(strip_bom(&bytes)?)
        .map_err(|error| invalid_body(format!("body: invalid rows: {error}")))?;
    if rows.len() > CHECKED_ROWS_MAX {
        let count = rows.len();
        return Err(invalid_body(format!(
            "rows: {count}; the limit is {CHECKED_ROWS_MAX}. Send fewer"
        )));
    }
    caller
        .grow(&mut reservation, GROWTH_FACTOR * bytes.len() + rows.len() * VERDICT_JSON_BYTES)
        .await?;
    drop(bytes);

    let permit = caller.admit(Work::Scan).await?;
    let hosted = &caller.node.hosted;
    let mut declarations = hosted.tables.read().clone();
    declarations.retain(|declaration| declaration.prefix == table.prefix);
    // The application's code runs neither on the threads of the API, nor on those that it may have blocked.
    let checked = hosted.runtime.spawn_blocking(move || {
        let results = rows.iter().map(|draft| to_verdict(&table, &declarations, draft)).collect();
        drop(permit);
        reservation.into_response(&CheckResponse { results })
    });
    checked
        .await
        .map_err(|_| Problem::new(Code::Internal, "the node stopped during the check. Repeat it"))?
}

fn to_verdict(
    table: &TableSummary,
    declarations: &[TableDeclaration],
    draft: &RowDraft,
) -> RowVerdict {
    let result = catch_unwind(AssertUnwindSafe(|| check_draft(table, declarations, draft)));
    match result.unwrap_or_else(|_| Err("the application panics when it reads the row".to_owned()))
    {
        Ok(row) => RowVerdict { row, error: None },
        Err(error) => RowVerdict { row: None, error: Some(error) },
    }
}

/// Returns the changed row, if the draft has changes.
fn check_draft(
    table: &TableSummary,
    declarations: &[TableDeclaration],
    draft: &RowDraft,
) -> Result<Option<String>, String> {
    let changed = match draft.set.len() {
        0 => None,
        1..=CHANGES_MAX => Some(set_columns(table, &draft.row, &draft.set)?),
        count => {
            return Err(format!("{count} columns are set; the limit is {CHANGES_MAX}. Set fewer"));
        }
    };
    let row = changed.as_ref().unwrap_or(&draft.row);
    check_row(table, row)?;
    declarations.iter().try_for_each(|declaration| declaration.check_value(row))?;
    Ok(changed)
}
