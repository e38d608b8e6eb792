//! `/v1/cluster/verify`: the comparison of state hashes.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// The result of a hash check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VerifyResponse {
    /// Whether all members that could be compared have the same data.
    pub equal: bool,
    /// Whether every member was compared.
    pub complete: bool,
    /// The log index at which the members were compared.
    pub log_index: u64,
    /// Results for each member.
    pub members: Vec<MemberVerification>,
}

impl VerifyResponse {
    /// Returns whether any member has, or may have, incorrect data.
    pub fn has_mismatch(&self) -> bool {
        let is_mismatch = |member: &MemberVerification| {
            !matches!(member.finding, FindingKind::Equal | FindingKind::NotCompared)
        };
        self.members.iter().any(is_mismatch)
    }
}

/// The hash check result for one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberVerification {
    /// Member ID.
    pub id: u64,
    /// Member name.
    pub name: String,
    /// Outcome of the comparison.
    pub finding: FindingKind,
    /// The hash of the member's state, as 16 hexadecimal digits. Null if the member could not be
    /// compared.
    pub hash: Option<String>,
    /// A description of the mismatch, or the reason why the member could not be compared.
    pub detail: Option<String>,
}

open_enum! {
    /// The outcome of a hash check for one member.
    pub enum FindingKind {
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
}
