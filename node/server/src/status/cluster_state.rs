//! The time since which the cluster has been in its current state, as this node observes it.
//!
//! Operators ask only after something has happened, so the node also observes between requests.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use hearthdb_raft::{ClusterStatus, RaftStore};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::status::unready::{self, Unready};

const OBSERVATION_INTERVAL: Duration = Duration::from_secs(10);

#[derive(PartialEq)]
enum Fault {
    NoLeader,
    Unreachable(u64),
    Quarantined(u64),
    DiskLow(u64),
    LostValues(u64),
    DamagedHistory(u64),
    Unready(u64),
}

/// The state of the members at one time.
pub struct Observation {
    pub status: ClusterStatus,
    /// The members whose application is not ready, by ID.
    pub unready: BTreeMap<u64, Unready>,
    /// The time since which the faults have been the same.
    pub since: SystemTime,
}

/// The faults of the latest observation, and the time at which they last changed.
#[derive(Default)]
pub struct ClusterState(Mutex<Option<(Vec<Fault>, SystemTime)>>);

impl ClusterState {
    /// Queries the members.
    pub async fn observe(&self, store: &RaftStore) -> Observation {
        let (status, unready) = tokio::join!(store.cluster_status(), unready::query_members(store));
        let mut faults = list_faults(&status, store.quota_usage().disk_free_min);
        faults.extend(unready.keys().copied().map(Fault::Unready));
        let mut latest = self.0.lock();
        latest.take_if(|(known, _)| *known != faults);
        let since = latest.get_or_insert_with(|| (faults, SystemTime::now())).1;
        Observation { status, unready, since }
    }
}

/// Observes the cluster periodically, until `stopped` is set.
pub async fn run(state: &ClusterState, store: &RaftStore, mut stopped: watch::Receiver<bool>) {
    loop {
        let observation = async {
            tokio::time::sleep(OBSERVATION_INTERVAL).await;
            state.observe(store).await;
        };
        tokio::select! {
            _ = stopped.changed() => return,
            () = observation => {}
        }
    }
}

fn list_faults(status: &ClusterStatus, disk_free_min: u64) -> Vec<Fault> {
    let mut faults = Vec::from_iter(status.node.leader.is_none().then_some(Fault::NoLeader));
    for member in status.members.iter().filter(|it| !it.member.reserved) {
        let id = member.id;
        let Ok(report) = &member.report else {
            faults.push(Fault::Unreachable(id));
            continue;
        };
        let has_lost_values = member.repairs.is_some_and(|it| it.lost_values > 0);
        faults.extend((report.state == "quarantined").then_some(Fault::Quarantined(id)));
        faults.extend((report.disk_free_bytes < disk_free_min).then_some(Fault::DiskLow(id)));
        faults.extend(has_lost_values.then_some(Fault::LostValues(id)));
        faults.extend(member.damaged_history_revision.map(|_| Fault::DamagedHistory(id)));
    }
    faults
}
