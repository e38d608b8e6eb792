//! Keeps the chains of several nodes from conflicting with each other.
//!
//! The leader would win every race, because it learns of commits first. Nodes therefore take turns,
//! which the leader grants in the order of their requests. They also tell each other which keys are
//! busy, so that all writers of those keys join a chain.
//!
//! Both are hints that are kept in memory. A lost message, or a leader of an earlier release, causes
//! only conflicts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hearth_raft::{Key, KeyRange, RaftStore};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::request::node_state::NodeState;

/// The topic of the member RPC that [`Contention::handle`] serves.
pub const TOPIC: &str = "contention";
/// Time after which the turn of a node ends, in case it has failed.
const TURN_MAX: Duration = Duration::from_secs(1);
/// Time for which a key counts as busy after the last sign of that.
const BUSY_TIME: Duration = Duration::from_secs(1);
/// Maximum number of busy ranges. Every write is compared with them.
const BUSY_RANGES_MAX: usize = 32;
/// Maximum size of the bounds in one message. As JSON, they fit into a member RPC.
const ANNOUNCED_BYTES_MAX: usize = 12 << 10;

/// A request between members, in JSON. The response is empty.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    /// Ends the turn of this node, and waits for its next one.
    WaitForTurn(u64),
    EndTurn(u64),
    /// The bounds of busy ranges.
    Busy(Vec<(Vec<u8>, Option<Vec<u8>>)>),
}

/// The busy keys, and the turns that this node grants as the leader.
#[derive(Default)]
pub struct Contention {
    /// In the order in which they stop being busy.
    busy: Mutex<VecDeque<(KeyRange, Instant)>>,
    /// The node that has the turn, and the time at which it loses it.
    turn: watch::Sender<Option<(u64, Instant)>>,
    /// Held by the node that is next. The others queue in order.
    next: tokio::sync::Mutex<()>,
}

impl Contention {
    pub(super) fn is_busy(&self, range: &KeyRange) -> bool {
        let mut busy = self.busy.lock();
        while busy.pop_front_if(|(_, until)| *until < Instant::now()).is_some() {}
        busy.iter().any(|(busy, _)| busy.contains(&range.start) || range.contains(&busy.start))
    }

    pub(super) fn mark_busy(&self, range: KeyRange) {
        let mut busy = self.busy.lock();
        busy.retain(|(other, _)| *other != range);
        if busy.len() == BUSY_RANGES_MAX {
            busy.pop_front();
        }
        busy.push_back((range, Instant::now() + BUSY_TIME));
    }

    /// Handles the request of a member.
    ///
    /// # Errors
    /// Fails if the request is malformed.
    pub async fn handle(&self, request: &[u8]) -> Result<Bytes, String> {
        match serde_json::from_slice(request)
            .map_err(|error| format!("invalid request: {error}"))?
        {
            Message::WaitForTurn(node) => {
                self.end_turn(node);
                let _next = self.next.lock().await;
                let current = *self.turn.borrow();
                if let Some((_, until)) = current {
                    // The turn ends either way.
                    drop(timeout_at(until, self.turn.subscribe().wait_for(Option::is_none)).await);
                }
                self.turn.send_replace(Some((node, Instant::now() + TURN_MAX)));
            }
            Message::EndTurn(node) => self.end_turn(node),
            Message::Busy(ranges) => {
                for (start, end) in ranges {
                    self.mark_busy(KeyRange { start: start.into(), end: end.map(Key::from) });
                }
            }
        }
        Ok(Bytes::new())
    }

    fn end_turn(&self, node: u64) {
        self.turn.send_if_modified(|turn| turn.take_if(|(holder, _)| *holder == node).is_some());
    }
}

/// Ends this node's turn, if it has one, and waits for the next.
pub(super) async fn wait_for_turn(store: &RaftStore) {
    send(store, store.leader_id(), &Message::WaitForTurn(store.identity().node_id)).await;
}

pub(super) async fn end_turn(store: &RaftStore) {
    send(store, store.leader_id(), &Message::EndTurn(store.identity().node_id)).await;
}

/// Marks `ranges` as busy on every member. If there are many, so are the keys between neighbours.
pub(super) async fn announce_busy(node: Arc<NodeState>, mut ranges: Vec<KeyRange>) {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let (mut bounds, mut bytes) = (Vec::new(), 0);
    for group in ranges.chunks(ranges.len().div_ceil(BUSY_RANGES_MAX / 2).max(1)) {
        let start = &group[0].start;
        let end = group.iter().try_fold(start, |end, range| Some(end.max(range.end.as_ref()?)));
        bytes += start.len() + end.map_or(0, |end| end.len());
        if bytes <= ANNOUNCED_BYTES_MAX {
            bounds.push((start.to_vec(), end.map(|end| end.to_vec())));
        }
    }
    let (Some(store), message) = (node.store.get(), Message::Busy(bounds)) else { return };
    join_all(store.member_names().into_iter().map(|(id, _)| send(store, Some(id), &message))).await;
}

async fn send(store: &RaftStore, member: Option<u64>, message: &Message) {
    let request = serde_json::json!(message).to_string().into();
    if let Some(member) = member
        && let Err(reason) = store.query_member(member, TOPIC, request, 2 * TURN_MAX).await
    {
        tracing::debug!(member, reason, "failed to coordinate the writers of a busy key");
    }
}
