//! Keeps the rounds of several nodes from conflicting with each other.
//!
//! The leader would win every race, because it learns of commits first. Nodes therefore take turns,
//! which the leader grants in the order of their requests. A turn is a short lease, so a node that
//! fails delays the others only briefly. Nodes also tell each other which keys are busy.
//!
//! Both are hints that are kept in memory. A lost message, or a leader of an earlier release, causes
//! only conflicts.

use std::future::pending;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_raft::{Key, KeyRange, RaftStore};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::transactions::scheduler::busy_keys::{self, BusyKeys};
use crate::transactions::scheduler::round::SLOW_SLOT_TIME;

/// The topic of the member RPC for turns and busy keys.
pub const TOPIC: &str = "contention";
/// Time after which a turn ends, unless its node renews it.
const LEASE: Duration = Duration::from_millis(300);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a node stops renewing its turn, in case its application is blocked.
const RENEWAL_TIME_MAX: Duration = SLOW_SLOT_TIME.saturating_add(LEASE);
/// Time after which a node starts a round without a turn. It allows for slow rounds on four others.
const WAIT_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum size of the bounds in one message. As JSON, they fit into a member RPC.
const ANNOUNCED_BYTES_MAX: usize = 12 << 10;

/// A request between members, in JSON. The response is empty.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    /// Ends the turn of this node, and waits for its next one.
    WaitForTurn(u64),
    /// Release 0.5.0 refuses this, and grants each turn for a second.
    RenewTurn(u64),
    EndTurn(u64),
    /// The bounds of busy ranges.
    Busy(Vec<(Vec<u8>, Option<Vec<u8>>)>),
}

/// The requests of one node.
pub(super) struct Turns<'a> {
    store: &'a RaftStore,
    node: u64,
}

impl<'a> Turns<'a> {
    pub(super) fn new(store: &'a RaftStore) -> Self {
        Self { store, node: store.identity().node_id }
    }

    /// Ends this node's turn, if it has one, and waits for the next.
    pub(super) async fn wait(&self) {
        self.send_to_leader(Message::WaitForTurn(self.node), WAIT_TIME_MAX).await;
    }

    /// Runs `round`, and renews the turn meanwhile.
    pub(super) async fn hold<T>(&self, round: impl Future<Output = T>) -> T {
        let renew = async {
            let started = Instant::now();
            while started.elapsed() < RENEWAL_TIME_MAX {
                sleep(RENEWAL_INTERVAL).await;
                self.send_to_leader(Message::RenewTurn(self.node), LEASE).await;
            }
            pending().await
        };
        tokio::select! {
            biased;
            result = round => result,
            never = renew => never,
        }
    }

    pub(super) async fn end(&self) {
        self.send_to_leader(Message::EndTurn(self.node), LEASE).await;
    }

    /// Marks `ranges` as busy on every member. If there are many, so are the keys between neighbours.
    pub(super) async fn announce_busy(&self, mut ranges: Vec<KeyRange>) {
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        let mut bounds = Vec::new();
        let mut bytes = 0;
        for group in ranges.chunks(ranges.len().div_ceil(busy_keys::RANGES_MAX / 2).max(1)) {
            let start = &group[0].start;
            let end = group.iter().try_fold(start, |end, range| Some(end.max(range.end.as_ref()?)));
            bytes += start.len() + end.map_or(0, |end| end.len());
            if bytes <= ANNOUNCED_BYTES_MAX {
                bounds.push((start.to_vec(), end.map(|end| end.to_vec())));
            }
        }
        let message = Message::Busy(bounds);
        let members = self.store.member_names().into_iter();
        join_all(members.map(|(member, _)| self.send(member, &message, SLOW_SLOT_TIME))).await;
    }

    /// Returns early if the leader changes, because the next one knows nothing of earlier turns.
    async fn send_to_leader(&self, message: Message, time_max: Duration) {
        let Some(leader) = self.store.leader_id() else { return };
        tokio::select! {
            biased;
            () = self.send(leader, &message, time_max) => {}
            () = self.store.wait_for_leader_change(leader) => {}
        }
    }

    async fn send(&self, member: u64, message: &Message, time_max: Duration) {
        let request = serde_json::json!(message).to_string().into();
        if let Err(reason) = self.store.query_member(member, TOPIC, request, time_max).await {
            tracing::debug!(member, reason, "failed to coordinate the writers of a busy key");
        }
    }
}

/// Handles a [`Message`].
pub(super) async fn handle(
    request: &[u8],
    grants: &TurnGrants,
    busy_keys: &BusyKeys,
) -> Result<(), String> {
    match serde_json::from_slice(request).map_err(|error| format!("invalid request: {error}"))? {
        Message::WaitForTurn(node) => grants.grant(node).await,
        Message::RenewTurn(node) => grants.renew(node),
        Message::EndTurn(node) => grants.end(node),
        Message::Busy(ranges) => {
            for (start, end) in ranges {
                busy_keys.insert(KeyRange { start: start.into(), end: end.map(Key::from) });
            }
        }
    }
    Ok(())
}

/// The turns that this node grants as the leader.
#[derive(Default)]
pub(super) struct TurnGrants {
    current: watch::Sender<Option<Turn>>,
    /// Held by the node that is next. The others queue in order.
    next: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy)]
struct Turn {
    node: u64,
    until: Instant,
}

impl TurnGrants {
    async fn grant(&self, node: u64) {
        self.end(node);
        let _next = self.next.lock().await;
        let mut current = self.current.subscribe();
        loop {
            let turn = *current.borrow_and_update();
            let Some(turn) = turn else { break };
            if timeout_at(turn.until, current.changed()).await.is_err() {
                break;
            }
        }
        self.current.send_replace(Some(Turn { node, until: Instant::now() + LEASE }));
    }

    fn renew(&self, node: u64) {
        self.current.send_if_modified(|turn| {
            let own = turn.as_mut().filter(|turn| turn.node == node);
            own.map(|turn| turn.until = Instant::now() + LEASE).is_some()
        });
    }

    fn end(&self, node: u64) {
        self.current.send_if_modified(|turn| turn.take_if(|turn| turn.node == node).is_some());
    }
}

#[cfg(all(test, feature = "simulation"))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_a_turn_lasts_until_it_ends_or_is_no_longer_renewed() {
        for (renewals, is_ended, expected_ms) in [(0, true, 0), (0, false, 300), (5, false, 800)] {
            let grants = TurnGrants::default();
            let started = Instant::now();
            grants.grant(1).await;
            let holder = async {
                for _ in 0..renewals {
                    sleep(RENEWAL_INTERVAL).await;
                    grants.renew(1);
                }
                grants.end(if is_ended { 1 } else { 3 });
            };
            tokio::join!(grants.grant(2), holder);
            assert_eq!(started.elapsed().as_millis(), expected_ms, "{renewals} {is_ended}");
        }
    }
}
