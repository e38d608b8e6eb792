//! `/v1/cluster/verify`: checks that all members have the same data.

use axum::Json;
use axum::http::Uri;
use hearthdb_api::verification::{FindingKind, MemberVerification, VerifyResponse};
use hearthdb_raft::{Finding, Verification, VerifiedMember};
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;

use crate::openapi::errors;

errors!(VerifyErrors: InvalidParameter, Overloaded, NoLeader);

/// Verify that all members have the same data
///
/// Every member hashes its entire state at the same log index, in the background. Values on disk
/// contribute their stored digests. This takes at most five minutes. A member whose hash differs
/// from the majority's quarantines itself.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/cluster/verify", tag = "cluster", operation_id = "cluster_verify",
    responses(
        (status = 200, description = "The result of the hash check", body = VerifyResponse),
        VerifyErrors
    ),
))]
pub async fn verify(caller: Caller, uri: Uri) -> Result<Json<VerifyResponse>, Problem> {
    reject_query(&uri)?;
    caller.check_with_leader().await?;
    Ok(Json(verify_response(caller.store().await?.verify().await?)))
}

fn verify_response(verification: Verification) -> VerifyResponse {
    let is_compared = |member: &&VerifiedMember| !matches!(member.finding, Finding::NotCompared(_));
    let mut compared = verification.members.iter().filter(is_compared);
    VerifyResponse {
        complete: compared.clone().count() == verification.members.len(),
        equal: compared.all(|member| member.finding == Finding::Equal),
        log_index: verification.index,
        members: verification.members.into_iter().map(member_verification).collect(),
    }
}

fn member_verification(member: VerifiedMember) -> MemberVerification {
    let (finding, detail) = match member.finding {
        Finding::Equal => (FindingKind::Equal, None),
        Finding::Differs => {
            (FindingKind::Differs, Some("the member is quarantined: replace it".to_owned()))
        }
        Finding::Disputed if !member.is_consistent => (
            FindingKind::Disputed,
            Some(
                "the member's in-memory state does not match what it wrote: replace it".to_owned(),
            ),
        ),
        Finding::Disputed => {
            (FindingKind::Disputed, Some("no majority agrees on a hash".to_owned()))
        }
        Finding::Quarantined(cause) => (FindingKind::Quarantined, Some(cause)),
        Finding::NotCompared(reason) => (FindingKind::NotCompared, Some(reason)),
    };
    let hash = member.hash.map(|hash| format!("{hash:016x}"));
    MemberVerification { id: member.id, name: member.name, finding, hash, detail }
}
