//! Connectivity between the members, derived from the reports that they exchange.
//!
//! A node *reaches* a member that responds to its requests. Two members are *connected* if each
//! reaches the other. A follower serves only while it is connected to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::rpc::message::{ConnectivityV1, CoverageV1};

/// Time for which a report is valid, in addition to the time that the next one needs to arrive.
const REPORT_LIFETIME: Duration = Duration::from_millis(1500);

/// The valid reports of the other members, by ID.
pub(crate) type Reports = BTreeMap<u64, ConnectivityV1>;

/// This node's report, and the latest one of each member that it reaches.
#[derive(Default)]
pub(crate) struct Connectivity {
    pub(crate) own_report: Mutex<ConnectivityV1>,
    received: Mutex<BTreeMap<u64, ReceivedReport>>,
}

struct ReceivedReport {
    report: ConnectivityV1,
    round_trip: Duration,
    expires_at: Instant,
}

impl Connectivity {
    pub(crate) fn record(&self, id: u64, report: ConnectivityV1, round_trip: Duration) {
        let expires_at = Instant::now() + REPORT_LIFETIME + 2 * round_trip;
        self.received.lock().insert(id, ReceivedReport { report, round_trip, expires_at });
    }

    /// Discards the expired reports and returns the others.
    pub(crate) fn valid_reports(&self) -> Reports {
        let mut received = self.received.lock();
        received.retain(|_, it| it.expires_at > Instant::now());
        received.iter().map(|(id, it)| (*id, it.report.clone())).collect()
    }

    /// Returns the round-trip time to the most distant member that this node reaches.
    pub(crate) fn round_trip(&self) -> Duration {
        self.received.lock().values().map(|it| it.round_trip).max().unwrap_or_default()
    }
}

/// Derives the report of node `own_id` from the `reports` of the voters that it reaches.
pub(crate) fn derive_report(
    own_id: u64,
    reports: &Reports,
    can_lead: bool,
    is_quorum: impl Fn(&BTreeSet<u64>) -> bool,
) -> ConnectivityV1 {
    let neighbours = || reports.iter().filter(|(_, report)| report.reached.contains(&own_id));
    let connected: BTreeSet<u64> = neighbours().map(|(id, _)| *id).chain([own_id]).collect();
    // With up to five voters, two connected nodes belong to a pairwise connected majority exactly
    // if they form a quorum together with their common neighbours.
    let in_majority = neighbours().filter(|(_, it)| is_quorum(&(&it.connected & &connected)));
    let coverage = CoverageV1 {
        majority_voters: in_majority.count() as u64,
        voters: if is_quorum(&connected) { connected.len() as u64 } else { 0 },
    };
    let reached = reports.keys().copied().chain([own_id]).collect();
    ConnectivityV1 { reached, connected, coverage, can_lead }
}

/// Returns the voter that would make the best leader, if it is better than the author of `own`.
/// Each transfer raises the leader's coverage, so transfers end while the network stays the same.
pub(crate) fn better_leader(own: &ConnectivityV1, reports: &Reports) -> Option<u64> {
    let better = reports.iter().filter(|(_, it)| it.can_lead && it.coverage > own.coverage);
    better.max_by_key(|(_, report)| report.coverage).map(|(id, _)| *id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every initial leader of a network in which `links` are the pairs (caller, callee).
    fn check_network(size: u64, links: &BTreeSet<(u64, u64)>) {
        let is_quorum = |ids: &BTreeSet<u64>| 2 * ids.len() as u64 > size;
        let received_by = |id, all: &Reports| -> Reports {
            all.clone().into_iter().filter(|(other, _)| links.contains(&(id, *other))).collect()
        };
        let mut all: Reports = (0..size).map(|id| (id, ConnectivityV1::default())).collect();
        for _ in 0..3 {
            let derive = |id| (id, derive_report(id, &received_by(id, &all), true, is_quorum));
            all = (0..size).map(derive).collect();
        }
        let majorities =
            (0..1 << size).map(|bits| (0..size).filter(|id| bits >> id & 1 == 1).collect()).filter(
                |ids| is_quorum(ids) && ids.iter().all(|id| all[id].connected.is_superset(ids)),
            );
        let must_serve: BTreeSet<u64> = majorities.flatten().collect();
        // Any other leader steps down.
        for mut leader in (0..size).filter(|id| is_quorum(&all[id].reached)) {
            while let Some(next) = better_leader(&all[&leader], &received_by(leader, &all)) {
                leader = next;
            }
            assert!(all[&leader].connected.is_superset(&must_serve), "{leader} in {links:?}");
        }
    }

    #[test]
    #[ignore = "slow: tries every partition"]
    fn leadership_ends_at_a_node_that_serves_every_connected_majority() {
        for size in 3..=5 {
            let pairs: Vec<_> = (0..size).flat_map(|a| (0..a).map(move |b| (a, b))).collect();
            // Each pair is connected, cut, or reachable in one direction only.
            for network in 0..3_u32.pow(u32::try_from(pairs.len()).unwrap()) {
                let links = pairs.iter().zip(0..).flat_map(|(&(a, b), position)| {
                    [(a, b), (b, a)].into_iter().take((network / 3_u32.pow(position) % 3) as usize)
                });
                check_network(size, &links.collect());
            }
        }
    }
}
