//! `POST /v1/indexes/{index}`: reads a page of an index.
//!
//! An index has no history, so a transaction cannot read it at the revision of its earlier reads. It
//! sends those as conditions instead, which are checked on the same view as the page.

use axum::body::Body;
use axum::response::Response;
#[cfg(test)]
use hearthdb_api::kv::KeyPage;
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::op::Txn;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Action;
use serde::Deserialize;

#[cfg(test)]
use super::IndexPath;
use crate::api::list::{PAGE_PARAMETERS, parse_page, respond_with_page};
#[cfg(test)]
use crate::api::txn::request::TxnCondition;
use crate::api::txn::request::{Conditions, validate_conditions};
use crate::api::txn::{BODY_BYTES_MAX, CONDITION_BYTES};
use crate::extract::body::{ReceivedBody, invalid_body, read_json, receive, strip_bom};
use crate::extract::consistency::read_view;
#[cfg(test)]
use crate::extract::encoding::ValueEncoding;
use crate::extract::range::position_range;
use crate::extract::{RequestHead, path};
use crate::openapi::errors;

errors!(QueryErrors: InvalidName, InvalidParameter, InvalidBody, PreconditionFailed, BodyTooLarge,
    KeyTooLong, Overloaded, IndexUnavailable, ReadFailed);

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PositionQuery {
    /// Selects the positions with this prefix, such as the term of a value.
    prefix: Option<String>,
    /// Selects the positions from this one on.
    start: Option<String>,
    /// Selects the positions before this one.
    end: Option<String>,
    /// Lists only the positions after this one, in list order. Pass the previous page's `next`.
    after: Option<String>,
    /// Number of rows to skip, after applying `after`.
    offset: Option<u64>,
    /// Maximum number of rows to return. A page also ends once it exceeds 4 MiB.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// Whether to include the values. The default is the value of `text`.
    values: Option<bool>,
    /// Whether to list in descending order.
    reverse: Option<bool>,
    /// Whether to return `count`, the exact number of selected rows.
    count: Option<bool>,
}

/// The body of a query.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct IndexQuery {
    /// The conditions that must all hold at the revision of the page.
    #[serde(default, rename = "if")]
    #[cfg_attr(test, schema(value_type = Vec<TxnCondition>, max_items = 10000))]
    conditions: Conditions,
}

/// Query an index by position
///
/// **To query by plain values, use `GET /v1/tables/{table}`.** This route is for client libraries.
///
/// Returns rows in the order of the index. The `key` of each item is a position: the term that
/// encodes the row's fields, followed by its key. This is a linearizable read, and safe to resend.
///
/// If the index has an `internal_name`, query that, and lower every letter of a `::lower` field.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/indexes/{index}", tag = "indexes", operation_id = "index_query",
    params(IndexPath, PositionQuery, ValueEncoding),
    request_body(content = IndexQuery, description = "At most 8 MiB"),
    responses((status = 200, description = "A page of rows", body = KeyPage<'static>), QueryErrors),
))]
pub(crate) async fn query(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let (caller, index) = (&caller, &path::queried_index(&head.uri)?);
    let params = Parameters::parse(&head.uri, &PAGE_PARAMETERS)?;
    let range = position_range(params.get("prefix"), params.get("start"), params.get("end"));
    let (ref request, encoding) = parse_page(&params, range)?;

    let ReceivedBody { bytes, mut reservation } =
        receive(caller, "body", &head.headers, body, BODY_BYTES_MAX).await?;
    let IndexQuery { conditions } = read_json(strip_bom(&bytes)?)
        .map_err(|error| invalid_body(format!("body: invalid query: {error}")))?;
    let txn = &Txn { conditions: validate_conditions(conditions)?, ..Txn::default() };
    caller.grow(&mut reservation, txn.conditions.len() * CONDITION_BYTES).await?;
    caller.pace(Cost(txn.conditions.len()).max(Cost::of_bytes(bytes.len()))).await?;
    drop(bytes);

    let read = |view: View| async move {
        let page = view.index_range(index.internal_name(), request);
        let page = page.or_else(|| view.successor_range(index.internal_name(), request));
        let page = page.ok_or_else(|| Problem::index_unavailable(&view, index.name()))?;
        check_conditions(caller, view, txn).await.map(|()| page)
    };
    let view = read_view(caller, Consistency::Linearizable, None).await?;
    respond_with_page(caller, request, encoding, view, None, read).await
}

async fn check_conditions(caller: &Caller, view: View, txn: &Txn) -> Result<(), Problem> {
    if txn.conditions.is_empty() {
        return Ok(());
    }
    txn.conditions.iter().try_for_each(|it| caller.authorize(Action::Read, "if", &it.range()))?;
    match caller.store().await?.read_txn(view, txn.clone(), 0).await? {
        Reply::Txn(reply) if reply.succeeded => Ok(()),
        Reply::Txn(_) => {
            let detail = "if: a condition does not hold. Read its keys again";
            Err(Problem::new(Code::PreconditionFailed, detail))
        }
        _ => Err(Problem::unexpected_response()),
    }
}
