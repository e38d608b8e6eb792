//! Whether all members hold the same data: `POST /v1/cluster/verify`.

use hyper::Method;
use serde::{Deserialize, Serialize};

use crate::client::{Call, Client};
use crate::error::Error;
use crate::retry::Kind;

/// What a comparison of all members found. Fields that a newer server adds are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// Whether all members that could be compared hold the same.
    pub equal: bool,
    /// Whether every member was compared. A server that does not say so calls less than that not equal.
    pub complete: bool,
    /// The log index at which they were compared.
    pub revision: u64,
    /// Every member.
    pub members: Vec<Member>,
}

/// One member in the comparison.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The id within the cluster.
    pub id: u64,
    /// The name.
    pub name: String,
    /// What came of it.
    pub finding: Finding,
    /// The hash of all that it holds, in hexadecimal; `None` when it could not be compared.
    pub hash: Option<String>,
    /// What is wrong, or why it could not be compared.
    pub detail: Option<String>,
}

/// What came of comparing a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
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
    /// Something that this client does not know.
    #[serde(other)]
    Unknown,
}

impl Verification {
    /// Whether a member holds, or may hold, wrong data.
    pub fn is_bad(&self) -> bool {
        let is_bad = |member: &Member| !matches!(member.finding, Finding::Equal | Finding::NotCompared);
        self.members.iter().any(is_bad)
    }
}

impl Client {
    /// Has all members compared. That takes as long as each needs to hash its data.
    pub async fn verify(&self) -> Result<Verification, Error> {
        let call = Call { method: Method::POST, ..Call::get(Kind::Compute, "/v1/cluster/verify") };
        self.call(call).await?.json()
    }
}
