//! Consistency check across members: `POST /v1/cluster/verify`.

use hyper::Method;
use serde::{Deserialize, Serialize};

use crate::client::{Call, Client};
use crate::error::Error;
use crate::retry::RequestKind;

/// The result of comparing the data of all members. Fields added by newer servers are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// Whether all members that could be compared have the same data.
    pub equal: bool,
    /// Whether every member was compared. Servers that lack this field report an incomplete
    /// comparison as not equal.
    pub complete: bool,
    /// Log index at which the members were compared.
    pub revision: u64,
    /// Results for each member.
    pub members: Vec<MemberVerification>,
}

/// The verification result for one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberVerification {
    /// Member ID.
    pub id: u64,
    /// Member name.
    pub name: String,
    /// Outcome of the comparison.
    pub finding: Finding,
    /// Hexadecimal hash of the member's data, or `None` if it could not be compared.
    pub hash: Option<String>,
    /// Description of the problem, or the reason why the member could not be compared.
    pub detail: Option<String>,
}

/// The outcome of comparing one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// The member's data matches the majority.
    Equal,
    /// The member's data differs from the majority, and the member has been taken out of service.
    Differs,
    /// Members have different data, and there is no majority to decide which is correct.
    Disputed,
    /// The member has been out of service since an earlier comparison.
    Quarantined,
    /// The member could not be compared.
    NotCompared,
    /// An outcome that this client does not recognize.
    #[serde(other)]
    Unknown,
}

impl Verification {
    /// Returns whether any member has, or may have, incorrect data.
    pub fn has_mismatch(&self) -> bool {
        let is_mismatch = |member: &MemberVerification| {
            !matches!(member.finding, Finding::Equal | Finding::NotCompared)
        };
        self.members.iter().any(is_mismatch)
    }
}

impl Client {
    /// Compares the data of all members. This takes as long as the members need to hash their data.
    pub async fn verify(&self) -> Result<Verification, Error> {
        let call = Call {
            method: Method::POST,
            ..Call::get(RequestKind::Compute, "/v1/cluster/verify")
        };
        self.call(call).await?.json()
    }
}
