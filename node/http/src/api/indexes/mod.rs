//! `/v1/indexes`: lists, creates and drops indexes.

pub(crate) mod query;

use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hearthdb_api::indexes::{self as api, IndexInfo, IndexList, IndexReplacement};
use hearthdb_server::connections::parameters::{Parameters, reject_query};
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::query::{IndexState, IndexStatus};
use hearthdb_state::state::policy::Action;

#[cfg(test)]
use crate::extract::consistency::ReadQuery;
use crate::extract::path;
use crate::openapi::errors;
use crate::response::AuditObject;

errors!(ListErrors: InvalidParameter, Overloaded);
errors!(CreateErrors: InvalidName, InvalidParameter, IndexesFull, Overloaded, OutcomeUnknown);
errors!(DeleteErrors: InvalidName, InvalidParameter, NotFound, Overloaded, OutcomeUnknown);

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct IndexPath {
    /// `PREFIX:by:FIELDS` or `PREFIX:unique:FIELDS`, with 1 to 4 fields that commas separate, such
    /// as `users/:unique:email`.
    #[param(min_length = 1, max_length = 256)]
    index: String,
}

/// List indexes
///
/// Returns the state and progress of each index whose whole table the principal may read.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/indexes", tag = "indexes", operation_id = "index_list",
    params(ReadQuery),
    responses((status = 200, description = "The indexes", body = IndexList), ListErrors),
))]
pub(crate) async fn list(caller: Caller, uri: Uri) -> Result<Json<IndexList>, Problem> {
    let params = Parameters::parse(&uri, &Consistency::PARAMETERS)?;
    let (view, _) = caller.read(Consistency::from_parameters(&params)?, None).await?;
    Ok(Json(IndexList { items: readable(&caller, &view) }))
}

/// Create an index
///
/// Starts to build the index, unless it exists. The list shows when it is ready. A failed build
/// starts again if one of the rows that it names has changed.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/indexes/{index}", tag = "indexes", operation_id = "index_create",
    params(IndexPath),
    responses((status = 204, description = "The index is declared"), CreateErrors),
))]
pub(crate) async fn create(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    write(&caller, &uri, |name| Op::CreateIndex { name }).await
}

/// Drop an index
///
/// The rows are not changed. A running application that declares the index builds it again.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/indexes/{index}", tag = "indexes", operation_id = "index_drop",
    params(IndexPath),
    responses((status = 204, description = "The index was dropped"), DeleteErrors),
))]
pub(crate) async fn delete(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    write(&caller, &uri, |name| Op::DropIndex { name }).await
}

async fn write(caller: &Caller, uri: &Uri, to_op: fn(String) -> Op) -> Result<Response, Problem> {
    reject_query(uri)?;
    let index = path::index(uri)?;
    let written = caller.write(&to_op(index.to_string()), &mut WriteContext::default(), None).await;
    let result = written.and_then(|written| match written.reply {
        Reply::Written { .. } | Reply::Deleted { existed: true } => Ok(StatusCode::NO_CONTENT),
        Reply::Deleted { existed: false } => {
            let detail = format!("the index {index} does not exist. See `hearth index list`");
            Err(Problem::new(Code::NotFound, detail))
        }
        _ => Err(Problem::unexpected_response()),
    });
    Ok((Extension(AuditObject(format!("index {index}"))), result).into_response())
}

/// Returns the indexes that `caller` may query, but that are not ready, or are being replaced.
pub(crate) fn unready(caller: &Caller, view: &State) -> Vec<IndexInfo> {
    let is_unready =
        |it: &IndexInfo| it.state != api::IndexState::Ready || it.replacement.is_some();
    readable(caller, view).into_iter().filter(is_unready).collect()
}

/// A status counts rows and may name them, so it requires access to the whole table.
fn readable(caller: &Caller, view: &State) -> Vec<IndexInfo> {
    let is_readable = |status: &IndexStatus| {
        let table = KeyRange::prefix(status.definition.prefix());
        caller.authorize(Action::Read, "index", &table).is_ok()
    };
    view.index_statuses().into_iter().filter(is_readable).map(to_info).collect()
}

pub(super) fn to_info(
    IndexStatus { definition, state, rows, rows_done, entries, replacement }: IndexStatus,
) -> IndexInfo {
    let (state, failure) = match state {
        IndexState::Building => (api::IndexState::Building, None),
        IndexState::Ready => (api::IndexState::Ready, None),
        IndexState::Failed(reason) => (api::IndexState::Failed, Some(reason)),
        IndexState::Dropping => (api::IndexState::Dropping, None),
    };
    let name = definition.to_string();
    let internal_name =
        definition.has_unicode_lower().then(|| definition.internal_name().to_owned());
    let replacement = replacement.map(|status| {
        let IndexInfo { rows_done, failure, .. } = to_info(*status);
        IndexReplacement { rows_done, failure }
    });
    IndexInfo { name, state, rows, rows_done, entries, failure, internal_name, replacement }
}
