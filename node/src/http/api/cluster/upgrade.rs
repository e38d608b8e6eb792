//! `/v1/cluster/upgrade`: raises the cluster's feature level.

use axum::http::Uri;
use axum::response::Response;
use hearth_api::membership::MembershipChangeResponse;
use hearth_raft::MemberChange;

use crate::http::api::cluster::change::{ChangeQuery, execute_change};
use crate::http::openapi::errors;
use crate::request::caller::Caller;
use crate::request::problem::Problem;

errors!(UpgradeErrors: InvalidParameter, NoOpChange, UnsafeChange, InvalidChange, MemberUnreachable,
    ChangeUnderway, LevelTooLow, NoLeader, NoQuorum, OutcomeUnknown);

/// Raise the cluster's feature level
///
/// Raises the feature level to the highest that every member supports. Afterwards, members can no
/// longer be downgraded to the previous release.
#[utoipa::path(
    post, path = "/v1/cluster/upgrade", tag = "cluster", operation_id = "cluster_upgrade",
    params(ChangeQuery),
    responses(
        (
            status = 200, description = "The feature level was raised",
            body = MembershipChangeResponse
        ),
        UpgradeErrors
    ),
)]
pub(crate) async fn upgrade(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    execute_change(&caller, &uri, MemberChange::Upgrade).await
}
