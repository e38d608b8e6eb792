//! `/v1/cluster/upgrade`: the cluster uses what all its members know.

use axum::http::Uri;
use hearth_raft::MemberChange;

use crate::http::api::cluster::change::{Answer, ChangeQuery, change};
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;

errors!(UpgradeErrors: InvalidParameter, Pointless, Risky, Impossible, MemberUnreachable, ChangeUnderway, LevelTooLow,
    NoLeader, NoQuorum, OutcomeUnknown);

/// Raise the cluster's level
///
/// To what every member knows. The release before cannot be used any more after that.
#[utoipa::path(
    post, path = "/v1/cluster/upgrade", tag = "cluster", operation_id = "cluster_upgrade",
    params(ChangeQuery),
    responses((status = 200, description = "The level is raised", body = Answer), UpgradeErrors),
)]
pub(crate) async fn upgrade(caller: Caller, uri: Uri) -> Result<Answer, Problem> {
    change(&caller, &uri, MemberChange::Upgrade).await
}
