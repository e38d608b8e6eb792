//! `/v1/cluster/leader`: leadership transfer.

use axum::body::Body;
use axum::response::Response;
use hearthdb_api::membership::NewLeader;
use hearthdb_raft::MemberChange;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;

use crate::api::cluster::change::execute_change;
use crate::extract::RequestHead;
use crate::extract::body::receive_json;
use crate::openapi::errors;

#[cfg(test)]
use {
    crate::api::cluster::change::ChangeQuery, hearthdb_api::membership::MembershipChangeResponse,
};

errors!(TransferErrors: InvalidParameter, InvalidBody, MemberNotFound, NoOpChange, InvalidChange,
    NotCaughtUp, MemberUnreachable, ChangeUnderway, LevelTooLow, BodyTooLarge, Overloaded, NoLeader,
    NoQuorum, OutcomeUnknown);

/// Transfer leadership
///
/// Writes are paused during the transfer. If the target does not take over in time, another voter
/// does.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/cluster/leader", tag = "cluster", operation_id = "cluster_transfer",
    params(ChangeQuery),
    request_body(content = NewLeader),
    responses(
        (status = 200, description = "Leadership was transferred", body = MembershipChangeResponse),
        TransferErrors
    ),
))]
pub(crate) async fn transfer(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let NewLeader { to } = receive_json(&caller, &head, body).await?;
    execute_change(&caller, &head.uri, MemberChange::Transfer { to }).await
}
