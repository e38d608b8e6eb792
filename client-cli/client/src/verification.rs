//! Consistency check across members: `POST /v1/cluster/verify`.

pub use hearthdb_api::verification::{FindingKind, MemberVerification, VerifyResponse};
use hyper::Method;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::retry::RequestKind;

impl Client {
    /// Compares the data of all members. This takes as long as the members need to hash their data.
    pub async fn verify(&self) -> Result<VerifyResponse, Error> {
        let call =
            Call { method: Method::POST, ..Call::get(RequestKind::Compute, "/v1/cluster/verify") };
        self.call(call).await?.json()
    }
}
