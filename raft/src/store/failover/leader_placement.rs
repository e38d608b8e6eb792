//! Moves leadership to where a partial partition lets the most voters serve.
//!
//! Raft keeps a leader for as long as its heartbeats arrive, even if the followers cannot forward
//! requests to it, or if they reach too few voters to commit. The members therefore exchange
//! [connectivity reports](crate::transport::peers::connectivity). A leader transfers leadership to
//! a voter that is better connected, and steps down if it has lost its quorum.
//!
//! The exchange also keeps the control links open, so an election does not have to connect first.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};

use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::read_index::is_quorum;
use crate::consensus::state_machine::latest_membership;
use crate::store::status::StatusReporter;
use crate::transport::frame::READ_TIMEOUT;
use crate::transport::handshake::message::Channel;
use crate::transport::peers::Peers;
use crate::transport::peers::connectivity::{Reports, better_leader, derive_report};
use crate::transport::rpc::message::{ConnectivityV1, RequestV1, ResponseV1};

/// Interval between the reports of a member, and between checks.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a reason to give up leadership must persist. The members notice a change at
/// different times, and it takes three rounds of reports to reach their coverage.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The task that is described in the module documentation.
pub(in crate::store) struct LeaderPlacement {
    pub(in crate::store) reporter: Arc<StatusReporter>,
    pub(in crate::store) peers: Arc<Peers>,
    pub(in crate::store) elections: Arc<ElectionGate>,
}

impl LeaderPlacement {
    /// Runs for as long as the store is open.
    pub(in crate::store) async fn run(self) {
        tokio::join!(self.collect_reports(), self.place_leader());
    }

    /// Requests reports with one request in flight per member, so that a silent member delays none.
    async fn collect_reports(&self) {
        let mut tick = tokio::time::interval(REPORT_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut requests, mut in_flight) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            tokio::select! {
                biased;
                Some(id) = requests.next() => {
                    in_flight.remove(&id);
                    continue;
                }
                _ = tick.tick() => {}
            }
            let membership = latest_membership(&self.reporter.raft);
            // A node that the leader does not reach may have an outdated membership, or none.
            let mut addresses = self.peers.registry.connected_members();
            if membership.get_node(&self.peers.node_id).is_some() {
                addresses.extend(membership.nodes().map(|(id, member)| (*id, member.peer.clone())));
            }
            for (id, address) in addresses {
                if id != self.peers.node_id && in_flight.insert(id) {
                    requests.push(self.request_report(id, address));
                }
            }
        }
    }

    async fn request_report(&self, id: u64, address: String) -> u64 {
        let link = self.peers.link(Channel::Control, id, &address);
        let sent_at = Instant::now();
        match link.call(&RequestV1::Connectivity, READ_TIMEOUT).await {
            Ok(ResponseV1::Connectivity(report)) => {
                self.peers.connectivity.record(id, report, sent_at.elapsed());
            }
            response => tracing::debug!(address, ?response, "failed to get a connectivity report"),
        }
        id
    }

    async fn place_leader(&self) {
        let raft = &self.reporter.raft;
        let election_timeout = Duration::from_millis(raft.config().election_timeout_max);
        let settle_time = SETTLE_TIME.max(2 * election_timeout);
        // The duration is counted in checks, so that a pause of the process does not count.
        let mut misplaced_for = Duration::ZERO;
        let (mut required_index, mut resigned_term) = (None, None);
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let (own, mut reports) = self.update_own_report();
            let metrics = raft.metrics().borrow_watched().clone();
            let is_leader =
                metrics.state.is_leader() && resigned_term != Some(metrics.current_term);
            let acked_at = metrics.last_quorum_acked;
            let has_quorum = is_quorum(&metrics.membership_config, &own.reached)
                || acked_at.is_some_and(|at| at.into_inner().elapsed() < election_timeout);
            if !is_leader || has_quorum && better_leader(&own, &reports).is_none() {
                misplaced_for = Duration::ZERO;
                required_index = metrics.last_log_index;
                continue;
            }
            misplaced_for += REPORT_INTERVAL;
            if misplaced_for < self.peers.timeout(settle_time) {
                continue;
            }
            // Writes fail until the successor has taken over, so it must have caught up.
            let matched = |id: &u64| Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index);
            reports.retain(|id, _| matched(id) >= required_index.min(metrics.last_log_index));
            let successor = match better_leader(&own, &reports) {
                Some(successor) => {
                    tracing::warn!(
                        successor,
                        "transferring leadership to a better connected voter"
                    );
                    successor
                }
                None if has_quorum => continue,
                // A transfer to itself ends the heartbeats and leader stickiness. openraft's
                // `quorum_loss_probe_interval` would also silence a leader whose quorum is slow.
                None => {
                    tracing::warn!("stepping down, because no majority of the voters responds");
                    metrics.id
                }
            };
            resigned_term = Some(metrics.current_term);
            if let Err(error) = raft.trigger().transfer_leader(successor).await {
                tracing::warn!(%error, "failed to transfer leadership");
            }
            if successor != metrics.id {
                self.await_successor(metrics.current_term, 2 * settle_time).await;
            }
        }
    }

    /// Keeps this node from campaigning until a term after `term` has a leader, or for `time_max`.
    /// If it has the fastest disk, it would otherwise win every election.
    async fn await_successor(&self, term: u64, time_max: Duration) {
        self.elections.block(ElectionBlocker::Resignation);
        let deadline = Instant::now() + self.peers.timeout(time_max);
        let vote = self.reporter.log.current_vote();
        while Instant::now() < deadline && !(vote.get().term > term && vote.get().committed) {
            tokio::time::sleep(REPORT_INTERVAL).await;
            self.update_own_report();
        }
        self.elections.unblock(ElectionBlocker::Resignation);
    }

    /// Returns this node's new report, and the reports of the voters on which it is based.
    fn update_own_report(&self) -> (ConnectivityV1, Reports) {
        let membership = latest_membership(&self.reporter.raft);
        let all = self.peers.connectivity.valid_reports();
        let mut reports = all.clone();
        reports.retain(|id, _| membership.voter_ids().any(|voter| voter == *id));
        // An impaired leader would transfer leadership straight back.
        let capacity = self.reporter.capacity();
        let can_lead =
            self.elections.may_campaign() && capacity.can_lead && !capacity.disk().is_low();
        let mut own = derive_report(self.peers.node_id, &reports, can_lead, |ids| {
            is_quorum(&membership, ids)
        });
        // The other members may be voters by now.
        let unfiltered = derive_report(self.peers.node_id, &all, can_lead, |_| false);
        (own.reached, own.connected) = (unfiltered.reached, unfiltered.connected);
        self.peers.connectivity.own_report.lock().clone_from(&own);
        (own, reports)
    }
}
