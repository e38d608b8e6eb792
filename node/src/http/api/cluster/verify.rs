//! `/v1/cluster/verify`: whether all members hold the same data.

use axum::Json;
use axum::http::Uri;
use hearth_raft::{Finding, Verification, VerifiedMember};
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::no_query;

/// What a comparison found.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Verified {
    /// Whether all members that could be compared hold the same.
    equal: bool,
    /// Whether every member was compared.
    complete: bool,
    /// The log index at which they were compared.
    revision: u64,
    members: Vec<Member>,
}

/// One member in the comparison.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = VerifiedMember)]
struct Member {
    id: u64,
    name: String,
    finding: Word,
    /// Of all that it holds, 16 hexadecimal digits; null when it could not be compared.
    hash: Option<String>,
    /// What is wrong, or why it could not be compared.
    detail: Option<String>,
}

/// What came of comparing a member.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Finding)]
enum Word {
    /// It holds the same as the majority.
    Equal,
    /// It does not, and has left service.
    Differs,
    /// Members hold different data, and no majority tells which is right.
    Disputed,
    /// It is out of service since an earlier comparison.
    Quarantined,
    /// It could not be compared.
    NotCompared,
}

errors!(VerifyErrors: InvalidParameter, Overloaded, NoLeader);

/// Compare what all members hold
///
/// Every member hashes all its data at one log index, in the background. That takes about a second for each GiB, and five
/// minutes at most. A member that differs from the majority takes itself out of service.
#[utoipa::path(
    post, path = "/v1/cluster/verify", tag = "cluster", operation_id = "cluster_verify",
    responses((status = 200, description = "What was found", body = Verified), VerifyErrors),
)]
pub(crate) async fn verify(caller: Caller, uri: Uri) -> Result<Json<Verified>, Problem> {
    no_query(&uri)?;
    caller.revalidate_with_leader().await?;
    Ok(Json(caller.store().await?.verify().await?.into()))
}

impl From<Verification> for Verified {
    fn from(found: Verification) -> Self {
        let is_compared = |member: &&VerifiedMember| !matches!(member.finding, Finding::NotCompared(_));
        let mut compared = found.members.iter().filter(is_compared);
        Self {
            complete: compared.clone().count() == found.members.len(),
            equal: compared.all(|member| member.finding == Finding::Equal),
            revision: found.index,
            members: found.members.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<VerifiedMember> for Member {
    fn from(member: VerifiedMember) -> Self {
        let (finding, detail) = match member.finding {
            Finding::Equal => (Word::Equal, None),
            Finding::Differs => (Word::Differs, Some("it has left service: replace it".to_owned())),
            Finding::Disputed if !member.is_sound => {
                (Word::Disputed, Some("its memory does not hold what it has written: replace it".to_owned()))
            }
            Finding::Disputed => (Word::Disputed, Some("no majority tells who is right".to_owned())),
            Finding::Quarantined(index) => {
                let detail = format!("out of service since it differed at log index {index}: replace it");
                (Word::Quarantined, Some(detail))
            }
            Finding::NotCompared(reason) => (Word::NotCompared, Some(reason)),
        };
        let hash = member.hash.map(|hash| format!("{hash:016x}"));
        Self { id: member.id, name: member.name, finding, hash, detail }
    }
}
