//! The metrics of all of a store's components.

use std::sync::Arc;

use hearthdb_monitoring::supervisor::Supervisor;
use prometheus::Registry;

use crate::consensus::metrics::ConsensusMetrics;
use crate::consensus::state_machine::metrics::StateMetrics;
use crate::store::errors::OpenError;
use crate::store::metrics::{RaftGauges, RepairMetrics};
use crate::store::sessions::metrics::SessionMetrics;
use crate::store::verification::metrics::VerifyMetrics;
use crate::transport::metrics::PeerMetrics;

pub(super) struct Metrics {
    pub(super) state: StateMetrics,
    pub(super) consensus: Arc<ConsensusMetrics>,
    pub(super) sessions: SessionMetrics,
    pub(super) gauges: RaftGauges,
    pub(super) repair: RepairMetrics,
    pub(super) peers: PeerMetrics,
    pub(super) verify: VerifyMetrics,
    pub(super) supervisor: Supervisor,
}

impl Metrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, OpenError> {
        Ok(Self {
            state: StateMetrics::register(registry)?,
            consensus: Arc::new(ConsensusMetrics::register(registry)?),
            sessions: SessionMetrics::register(registry)?,
            gauges: RaftGauges::register(registry)?,
            repair: RepairMetrics::register(registry)?,
            peers: PeerMetrics::register(registry)?,
            verify: VerifyMetrics::register(registry)?,
            supervisor: Supervisor::register(registry, "store")?,
        })
    }
}
