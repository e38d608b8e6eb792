//! `/v1/cluster/leader`: another member leads.

use axum::body::Body;
use hearth_raft::MemberChange;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::http::api::cluster::change::{Answer, ChangeQuery, change};
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::RequestHead;
use crate::http::request::body::read;
use crate::http::request::caller::Caller;

errors!(TransferErrors: InvalidParameter, InvalidBody, MemberNotFound, Pointless, Impossible, NotCaughtUp,
    MemberUnreachable, ChangeUnderway, LevelTooLow, BodyTooLarge, Overloaded, NoLeader, NoQuorum, OutcomeUnknown);

/// Who is to lead.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewLeader {
    /// A voter, by name or id; without it the one that has most of the log.
    #[serde(default)]
    to: Option<String>,
}

/// Hand leadership over
///
/// Writes wait meanwhile. When the new leader does not take over in time, another voter does.
#[utoipa::path(
    post, path = "/v1/cluster/leader", tag = "cluster", operation_id = "cluster_transfer",
    params(ChangeQuery),
    request_body(content = NewLeader),
    responses((status = 200, description = "It leads", body = Answer), TransferErrors),
)]
pub(crate) async fn transfer(caller: Caller, head: RequestHead, body: Body) -> Result<Answer, Problem> {
    let NewLeader { to } = read(&caller, &head, body).await?;
    change(&caller, &head.uri, MemberChange::Transfer { to }).await
}
