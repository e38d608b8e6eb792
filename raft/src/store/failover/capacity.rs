//! Collects the members' capacity reports on the leader, and transfers leadership if this node's
//! disk is low or its apply loop is blocked.
//!
//! Neither condition prevents the node from campaigning, because it may be the only one with the
//! latest entries. If it wins, it replicates them and transfers leadership again. Only a node that
//! has discarded its checkpoint does not campaign.
//!
//! Nothing here takes the state lock, which a blocked apply loop may hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hearthdb_state::types::member::Member;
use openraft::async_runtime::WatchReceiver;
use prometheus::IntCounter;
use tokio::time::{Instant, MissedTickBehavior};

use crate::consensus::capacity::{ClusterCapacity, Reports};
use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::store::leadership_transfer::LeadershipTransfer;
use crate::store::status::StatusReporter;
use crate::transport::handshake::message::Channel;
use crate::transport::peers::Peers;
use crate::transport::rpc::message::{CapacityV2, RequestV1, ResponseV1};

/// Interval between checks, and between the reports of a member while entries are applied.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between the reports of a member while the cluster is idle.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a report, and the time for which it is valid.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between two leadership transfers.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the disk must be low before leadership is transferred. Equal disks fill up at
/// about the same time, and a transfer between them gains nothing.
const LOW_DISK_DELAY: Duration = Duration::from_secs(1);

/// The task that is described in the module documentation.
pub(in crate::store) struct CapacityMonitor {
    pub(in crate::store) reporter: Arc<StatusReporter>,
    pub(in crate::store) capacity: Arc<ClusterCapacity>,
    pub(in crate::store) peers: Arc<Peers>,
    pub(in crate::store) elections: Arc<ElectionGate>,
    pub(in crate::store) transfer: LeadershipTransfer,
    pub(in crate::store) stall_transfers: IntCounter,
}

impl CapacityMonitor {
    /// Runs for as long as the store is open.
    pub(in crate::store) async fn run(self) {
        tokio::join!(self.collect_reports(), self.watch_own_capacity());
    }

    /// Requests reports with one request in flight per member, so that a silent member delays none.
    async fn collect_reports(&self) {
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut requests, mut in_flight) = (FuturesUnordered::new(), BTreeSet::new());
        let mut received: BTreeMap<u64, (Instant, CapacityV2)> = BTreeMap::new();
        let (mut requested_at, mut requested_index) = (Instant::now(), 0);
        loop {
            let is_tick = tokio::select! {
                biased;
                Some((id, report)) = requests.next() => {
                    in_flight.remove(&id);
                    received.extend(Option::map(report, |it| (id, (Instant::now(), it))));
                    false
                }
                _ = tick.tick() => true,
            };
            let metrics = self.reporter.raft.server_metrics();
            let config = Arc::clone(&metrics.borrow_watched().membership_config);
            let is_leader = self.transfer.is_leader();
            received.retain(|id, (at, _)| {
                is_leader && at.elapsed() < REPORT_TIMEOUT && config.get_node(id).is_some()
            });
            let voter_sets = config.membership().get_joint_config().iter();
            self.capacity.update(Reports {
                voter_sets: voter_sets.map(|set| set.iter().copied().collect()).collect(),
                members: received.iter().map(|(id, (_, it))| (*id, it.capacity)).collect(),
                short_members: (received.iter())
                    .filter_map(|(id, (_, it))| it.is_short_of_memory.then_some(*id))
                    .collect(),
            });
            let applied_index = self.reporter.state.applied_index();
            let is_due =
                applied_index != requested_index || requested_at.elapsed() >= IDLE_REPORT_INTERVAL;
            if is_tick && is_leader && is_due {
                (requested_at, requested_index) = (Instant::now(), applied_index);
                for (&id, member) in config.nodes() {
                    if id != self.peers.node_id && in_flight.insert(id) {
                        requests.push(self.request_report(id, member.clone()));
                    }
                }
            }
        }
    }

    async fn request_report(&self, id: u64, member: Member) -> (u64, Option<CapacityV2>) {
        let link = self.peers.link(Channel::Control, id, &member.peer);
        let report = match link.call(&RequestV1::CapacityV2, REPORT_TIMEOUT).await {
            Ok(ResponseV1::CapacityV2(report)) => Some(report),
            response => {
                tracing::debug!(%member, ?response, "failed to get a capacity report");
                None
            }
        };
        (id, report)
    }

    async fn watch_own_capacity(&self) {
        let StatusReporter { raft, state, disk, checkpoints, .. } = &*self.reporter;
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Durations are counted in checks, so that a pause of the process is not a stall.
        let (mut blocked_for, mut low_for) = (Duration::ZERO, Duration::ZERO);
        let (mut last_applied, mut transferred_at) = (0, None::<Instant>);
        let (mut last_steps, mut tried) = (0, Vec::new());
        loop {
            tick.tick().await;
            if checkpoints.last_position().is_discarded {
                self.elections.block(ElectionBlocker::DiscardedState)
            } else {
                self.elections.unblock(ElectionBlocker::DiscardedState)
            }
            let committed = raft.metrics().borrow_watched().local_committed;
            let applied = state.applied_index();
            let previous = std::mem::replace(&mut last_applied, applied);
            let count = |duration, condition| {
                if condition { duration + CHECK_INTERVAL } else { Duration::ZERO }
            };
            let is_behind = committed.is_some_and(|id| id.index > applied);
            let steps = state.progress().steps();
            let has_stepped = std::mem::replace(&mut last_steps, steps) != steps;
            blocked_for = count(blocked_for, is_behind && applied == previous && !has_stepped);
            low_for = count(low_for, disk.is_low());
            let is_blocked = self.record_blocked_apply(blocked_for);
            let lacks_state = !state.has_state();
            if !(lacks_state || is_blocked || low_for >= LOW_DISK_DELAY)
                || !self.transfer.is_leader()
            {
                tried.clear();
                continue;
            }
            if transferred_at.is_some_and(|at| at.elapsed() < TRANSFER_INTERVAL) {
                continue;
            }
            // Writes fail until the successor has taken over, so it must be ready to.
            let reports = self.capacity.reports();
            let replication = raft.metrics().borrow_watched().replication.clone();
            let is_suitable = |id: &u64, matched_index: u64| {
                reports.members.get(id).is_some_and(|report| {
                    let is_better = if is_blocked {
                        report.applied_index > applied
                    } else {
                        !report.disk().is_low()
                    };
                    (lacks_state || is_better) && report.can_lead && matched_index >= previous
                })
            };
            let unsuitable = (replication.into_iter().flatten())
                .filter(|(id, matched)| !is_suitable(id, matched.map_or(0, |id| id.index)))
                .map(|(id, _)| id);
            let excluded: Vec<u64> = unsuitable.chain(tried.iter().copied()).collect();
            let Some(successor) = self.transfer.start(&excluded).await else {
                tried.clear();
                continue;
            };
            tried.push(successor);
            transferred_at = Some(Instant::now());
            self.stall_transfers.inc();
            let cause = if lacks_state {
                "the state is being replaced"
            } else if is_blocked {
                "the apply loop is blocked"
            } else {
                "the disk is nearly full"
            };
            tracing::warn!(successor, "transferring leadership because {cause}");
        }
    }

    /// Records for how long no step of an entry was applied, and returns whether that is a stall.
    fn record_blocked_apply(&self, duration: Duration) -> bool {
        let stall = &self.reporter.stall;
        let was_stalled = stall.apply_stalled_for().is_some();
        stall.set_apply_blocked_for(duration);
        let is_stalled = stall.apply_stalled_for().is_some();
        match (was_stalled, is_stalled) {
            (false, true) => tracing::warn!(?duration, "the apply loop is blocked"),
            (true, false) => tracing::info!("the apply loop has resumed"),
            _ => {}
        }
        is_stalled
    }
}
