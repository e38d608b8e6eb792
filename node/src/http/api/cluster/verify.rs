//! `/v1/cluster/verify`: checks that all members have the same data.

use axum::Json;
use axum::http::Uri;
use hearth_raft::{Finding, Verification, VerifiedMember};
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::reject_query;

/// The result of a hash check.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Verified)]
pub(crate) struct VerifyResponse {
    /// Whether all members that could be compared have the same data.
    equal: bool,
    /// Whether every member was compared.
    complete: bool,
    /// The log index at which the members were compared.
    revision: u64,
    members: Vec<MemberResult>,
}

/// The hash check result for one member.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = VerifiedMember)]
struct MemberResult {
    id: u64,
    name: String,
    finding: FindingKind,
    /// The hash of the member's state, as 16 hexadecimal digits. Null if the member could not be
    /// compared.
    hash: Option<String>,
    /// A description of the mismatch, or the reason why the member could not be compared.
    detail: Option<String>,
}

/// The outcome of a hash check for one member.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Finding)]
enum FindingKind {
    /// The member's data matches the majority.
    Equal,
    /// The member's data differs from the majority, and the member is now quarantined.
    Differs,
    /// Members have different data, and no majority agrees.
    Disputed,
    /// The member was quarantined by an earlier check.
    Quarantined,
    /// The member could not be compared.
    NotCompared,
}

errors!(VerifyErrors: InvalidParameter, Overloaded, NoLeader);

/// Verify that all members have the same data
///
/// Every member hashes its entire state at the same log index, in the background. This takes about
/// one second per GiB, and at most five minutes. A member that differs from the majority
/// quarantines itself.
#[utoipa::path(
    post, path = "/v1/cluster/verify", tag = "cluster", operation_id = "cluster_verify",
    responses((status = 200, description = "The result of the hash check", body = VerifyResponse), VerifyErrors),
)]
pub(crate) async fn verify(caller: Caller, uri: Uri) -> Result<Json<VerifyResponse>, Problem> {
    reject_query(&uri)?;
    caller.revalidate_with_leader().await?;
    Ok(Json(caller.store().await?.verify().await?.into()))
}

impl From<Verification> for VerifyResponse {
    fn from(verification: Verification) -> Self {
        let is_compared =
            |member: &&VerifiedMember| !matches!(member.finding, Finding::NotCompared(_));
        let mut compared = verification.members.iter().filter(is_compared);
        Self {
            complete: compared.clone().count() == verification.members.len(),
            equal: compared.all(|member| member.finding == Finding::Equal),
            revision: verification.index,
            members: verification.members.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<VerifiedMember> for MemberResult {
    fn from(member: VerifiedMember) -> Self {
        let (finding, detail) = match member.finding {
            Finding::Equal => (FindingKind::Equal, None),
            Finding::Differs => (
                FindingKind::Differs,
                Some("the member is quarantined: replace it".to_owned()),
            ),
            Finding::Disputed if !member.is_consistent => (
                FindingKind::Disputed,
                Some(
                    "the member's in-memory state does not match what it wrote: replace it"
                        .to_owned(),
                ),
            ),
            Finding::Disputed => (
                FindingKind::Disputed,
                Some("no majority agrees on a hash".to_owned()),
            ),
            Finding::Quarantined(index) => {
                let detail = format!(
                    "quarantined after a hash mismatch at log index {index}: replace the member"
                );
                (FindingKind::Quarantined, Some(detail))
            }
            Finding::NotCompared(reason) => (FindingKind::NotCompared, Some(reason)),
        };
        let hash = member.hash.map(|hash| format!("{hash:016x}"));
        Self {
            id: member.id,
            name: member.name,
            finding,
            hash,
            detail,
        }
    }
}
