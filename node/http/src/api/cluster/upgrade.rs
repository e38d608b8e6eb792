//! `/v1/cluster/upgrade`: raises the cluster's feature level.

use axum::http::Uri;
use axum::response::Response;
use hearthdb_raft::MemberChange;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;

use crate::api::cluster::change::execute_change;
use crate::openapi::errors;

#[cfg(test)]
use {
    crate::api::cluster::change::ChangeQuery, hearthdb_api::membership::MembershipChangeResponse,
};

errors!(UpgradeErrors: InvalidParameter, NoOpChange, UnsafeChange, InvalidChange, MemberUnreachable,
    ChangeUnderway, LevelTooLow, NoLeader, NoQuorum, OutcomeUnknown);

/// Raise the cluster's feature level
///
/// Raises the feature level to the highest that every member supports. Afterwards, members can no
/// longer be downgraded to the previous release.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/cluster/upgrade", tag = "cluster", operation_id = "cluster_upgrade",
    params(ChangeQuery),
    responses(
        (
            status = 200, description = "The feature level was raised",
            body = MembershipChangeResponse
        ),
        UpgradeErrors
    ),
))]
pub async fn upgrade(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    execute_change(&caller, &uri, MemberChange::Upgrade).await
}
