//! Cluster status as seen by one node: `GET /v1/cluster`.

pub use hearthdb_api::cluster::{
    BackupState, BackupStatus, ClusterStatus, Member, MemberState, QueueStatus, ScheduleStatus,
    SingletonStatus,
};
pub use hearthdb_api::membership::MemberRole as Role;
pub use hearthdb_api::search::{SearchIndexState, SearchIndexStatus};
pub use hearthdb_api::service::{BUNDLED_PROGRAM, ComputeNode, RequestFailure, ServiceStatus};
pub use hearthdb_api::tables::{RowFailure, TableScan, TableScanState};

use crate::client::Client;
use crate::error::Error;

impl Client {
    /// Returns the cluster status as seen by the responding node.
    pub async fn cluster(&self) -> Result<ClusterStatus, Error> {
        self.read("/v1/cluster").await
    }
}
