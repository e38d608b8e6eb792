//! Keeps the rounds of several nodes from conflicting with each other.
//!
//! The leader would win every race, because it learns of commits first. The queues of all nodes
//! therefore take turns, which the leader's [`arbiter`](super::arbiter) grants. A turn is a short
//! lease, so a node that fails delays the others only briefly. Nodes also tell each other which keys
//! are busy.
//!
//! Both are hints that are kept in memory. A lost message causes
//! only conflicts.

use std::future::pending;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_raft::{Encoding, RaftStore, ReadError, Topic};
use hearthdb_state::command::key::{Key, KeyRange};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::transactions::scheduler::arbiter::{Arbiter, Holder, LEASE, Speed};
use crate::transactions::scheduler::busy_keys::{self, BusyKeys};
use crate::transactions::scheduler::round::SLOW_SLOT_TIME;

/// The topic of the member RPC for turns and busy keys. The response is the member's revision.
pub(super) const TOPIC: Topic<Message, u64> =
    Topic::new("contention", Encoding::JSON, Encoding::JSON);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a node stops renewing its turn, in case its application is blocked.
const RENEWAL_TIME_MAX: Duration = SLOW_SLOT_TIME.saturating_add(LEASE);
/// Time after which a queue runs a round without a turn.
const TURN_WAIT_MAX: Duration = Duration::from_secs(10);
/// Interval at which a queue that waits for its turn checks that it can still reach the leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of the bounds in one message. As JSON, they fit into a member RPC.
const ANNOUNCED_BYTES_MAX: usize = 12 << 10;

/// A request between members.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Message {
    /// Ends the turn of a queue, and waits for its next. The number is the age of its oldest
    /// transaction, in milliseconds.
    Wait(Holder, u32),
    Renew(Holder),
    End(Holder),
    /// The bounds of busy ranges.
    Busy(Vec<(Vec<u8>, Option<Vec<u8>>)>),
}

/// The requests of one queue.
pub(super) struct Turns<'a> {
    store: &'a RaftStore,
    holder: Holder,
}

impl<'a> Turns<'a> {
    pub(super) fn new(store: &'a RaftStore, speed: Speed) -> Self {
        Self { store, holder: Holder { node: store.identity().node_id, speed } }
    }

    /// Ends this queue's turn, if it has one, and waits for the next. Its oldest transaction has the
    /// age `age`. Returns the leader's revision at the start of the turn, if that is known.
    ///
    /// # Errors
    /// Fails as a read would, if there is no leader.
    pub(super) async fn wait(&self, age: Duration) -> Result<Option<u64>, ReadError> {
        let age_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
        let wait = Message::Wait(self.holder, age_ms);
        let outage = async {
            loop {
                sleep(LEADER_CHECK_INTERVAL).await;
                self.store.linearizable_view().await?;
            }
        };
        tokio::select! {
            biased;
            revision = self.send_to_leader(wait, TURN_WAIT_MAX) => Ok(revision),
            error = outage => error,
        }
    }

    /// Runs `round`, and renews the turn meanwhile.
    pub(super) async fn hold<T>(&self, round: impl Future<Output = T>) -> T {
        let renew = async {
            let started = Instant::now();
            while started.elapsed() < RENEWAL_TIME_MAX {
                sleep(RENEWAL_INTERVAL).await;
                self.send_to_leader(Message::Renew(self.holder), LEASE).await;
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
        self.send_to_leader(Message::End(self.holder), LEASE).await;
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
    async fn send_to_leader(&self, message: Message, time_max: Duration) -> Option<u64> {
        let leader = self.store.leader_id()?;
        tokio::select! {
            biased;
            revision = self.send(leader, &message, time_max) => revision,
            () = self.store.wait_for_leader_change(leader) => None,
        }
    }

    /// Returns the revision in the response, if any.
    async fn send(&self, member: u64, message: &Message, time_max: Duration) -> Option<u64> {
        match self.store.query_member(member, &TOPIC, message, time_max).await {
            Ok(revision) => Some(revision),
            Err(reason) => {
                tracing::debug!(member, reason, "failed to coordinate the writers of a busy key");
                None
            }
        }
    }
}

/// Handles a [`Message`].
pub(super) async fn handle(message: Message, arbiter: &Arbiter, busy_keys: &BusyKeys) {
    match message {
        Message::Wait(holder, age_ms) => {
            arbiter.wait(holder, Duration::from_millis(age_ms.into())).await
        }
        Message::Renew(holder) => arbiter.renew(holder),
        Message::End(holder) => arbiter.end(holder),
        Message::Busy(ranges) => {
            for (start, end) in ranges {
                busy_keys.insert(KeyRange { start: start.into(), end: end.map(Key::from) });
            }
        }
    }
}
