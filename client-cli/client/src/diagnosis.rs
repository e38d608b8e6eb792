//! Member diagnostics: `GET /v1/diagnose`.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::client::{Call, Client};
use crate::endpoint::Endpoint;
use crate::error::{Error, Problem};
use crate::path::Query;
use crate::retry::RequestKind;

/// The diagnostics of one member, or the reason they are unavailable.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Diagnosis {
    /// The member name.
    pub node: String,
    /// File contents, by file name.
    pub files: BTreeMap<String, String>,
    /// The reason the diagnostics are unavailable, if they are.
    pub error: Option<String>,
}

impl Client {
    /// Fetches the diagnostics of the member `node` through any node.
    pub async fn diagnose(&self, node: &str) -> Result<Diagnosis, Error> {
        let path = Query::new("/v1/diagnose").with("node", node).finish();
        self.call(Call::get(RequestKind::Read, path)).await?.json()
    }

    /// Fetches the diagnostics of the node at `endpoint` directly, for use when the cluster has not
    /// formed.
    pub async fn diagnose_at(&self, endpoint: &Endpoint) -> Result<Diagnosis, Error> {
        let response = self
            .send_to(endpoint, &Call::get(RequestKind::Read, "/v1/diagnose"))
            .await?;
        let status = response.status.as_u16();
        match Problem::parse(status, &response.headers, &response.body) {
            Some(problem) => Err(Error::Api(Box::new(problem))),
            None if status == 200 => response.json(),
            None => Err(response.unexpected(format!("status {status}"))),
        }
    }
}
