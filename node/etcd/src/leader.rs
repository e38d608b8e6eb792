//! Tracks whether this node has a leader, and the limits that the leader has set.
//!
//! Raft keeps naming the last leader until an election succeeds, so only a request can show that
//! the quorum is lost.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hearthdb_raft::RaftStore;
use hearthdb_server::limits::EtcdLimits;
use hearthdb_server::request::node_state::{ETCD_LIMITS_TOPIC, NodeState};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Interval between two probes of the leader, and the time after which one is overdue.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// This node's contact with a leader, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LeaderContact {
    Confirmed,
    /// An election may be in progress.
    Overdue,
    /// Calls that require a leader fail.
    Lost,
    /// Streams that require a leader end.
    LongLost,
    /// This node is no longer a member, so all streams end.
    Removed,
}

/// See the module documentation.
pub struct LeaderMonitor {
    contact: watch::Sender<LeaderContact>,
    limits: ArcSwap<EtcdLimits>,
    election_timeout: Duration,
}

impl LeaderMonitor {
    /// Creates a monitor that reports this node's own `limits` until a leader has responded.
    pub fn new(limits: EtcdLimits, election_timeout: Duration) -> Self {
        let contact = watch::Sender::new(LeaderContact::Overdue);
        Self { contact, limits: ArcSwap::from_pointee(limits), election_timeout }
    }

    pub(super) fn contact(&self) -> LeaderContact {
        *self.contact.borrow()
    }

    /// Waits until the contact `is_reached`, and returns it.
    pub(super) async fn wait_for(
        &self,
        is_reached: impl Fn(LeaderContact) -> bool,
    ) -> LeaderContact {
        let mut contact = self.contact.subscribe();
        // The sender lives in `self`.
        contact.wait_for(|it| is_reached(*it)).await.map_or(LeaderContact::Removed, |it| *it)
    }

    pub(super) fn limits(&self) -> EtcdLimits {
        **self.limits.load()
    }

    /// Probes the leader until the future is dropped.
    pub(super) async fn run(&self, node: &NodeState) {
        let store = loop {
            match node.store().await {
                Ok(store) => break store,
                Err(_) => self.set(LeaderContact::Lost),
            }
        };
        // Replacing a silent leader takes two election timeouts, and a split vote two more.
        let step =
            (2 * self.election_timeout).min(node.timeouts.request_timeout / 2) + PROBE_INTERVAL;
        let (own_limits, mut limits_term) = (self.limits(), None);
        loop {
            let mut probe = pin!(store.wait_for_leader());
            let mut next = [LeaderContact::Overdue, LeaderContact::Lost].into_iter();
            let mut patience = PROBE_INTERVAL;
            let result = loop {
                if let Ok(result) = timeout(patience, &mut probe).await {
                    break result;
                }
                self.set(self.contact().max(next.next().unwrap_or(LeaderContact::LongLost)));
                patience = step;
            };
            self.set(result.map_or(LeaderContact::Removed, |()| LeaderContact::Confirmed));
            let term = Some(store.term());
            if term != limits_term
                && let Some(limits) = fetch_limits(store).await
            {
                if limits != own_limits {
                    tracing::warn!(
                        ?limits,
                        "applying the leader's etcd limits, which differ from this node's"
                    );
                }
                self.limits.store(Arc::new(limits));
                limits_term = term;
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    fn set(&self, contact: LeaderContact) {
        self.contact.send_if_modified(|old| std::mem::replace(old, contact) != contact);
    }
}

/// Returns the leader's limits, unless it is unreachable.
async fn fetch_limits(store: &RaftStore) -> Option<EtcdLimits> {
    let (id, _) = store.status().leader?;
    let limits = store.query_member(id, &ETCD_LIMITS_TOPIC, &(), 4 * PROBE_INTERVAL).await;
    limits.inspect_err(|error| tracing::debug!(error, "cannot request the etcd limits")).ok()
}
