//! Member diagnostics: `GET /v1/diagnose`.

pub use hearthdb_api::diagnosis::Diagnosis;

use crate::client::{Call, Client};
use crate::endpoint::Endpoint;
use crate::error::{Error, Problem};
use crate::path::Query;
use crate::retry::RequestKind;

impl Client {
    /// Fetches the diagnostics of the member `node` through any node.
    pub async fn diagnose(&self, node: &str) -> Result<Diagnosis, Error> {
        let path = Query::new("/v1/diagnose").with("node", node).finish();
        self.read(path).await
    }

    /// Fetches the diagnostics of the node at `endpoint` directly, for use when the cluster has not
    /// formed.
    pub async fn diagnose_at(&self, endpoint: &Endpoint) -> Result<Diagnosis, Error> {
        let response =
            self.send_to(endpoint, &Call::get(RequestKind::Read, "/v1/diagnose")).await?;
        let status = response.status.as_u16();
        match Problem::parse(status, &response.headers, &response.body) {
            Some(problem) => Err(Error::Api(Box::new(problem))),
            None if status == 200 => response.json(),
            None => Err(response.protocol_error(format!("status {status}"))),
        }
    }
}
