//! Logs changes in a peer's reachability: once when it becomes unreachable, periodically while it
//! stays so, and once when it recovers.
//!
//! Raft retries several times per second on each [`Channel`], so individual failures are only
//! logged at debug level.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearthdb_monitoring::log_throttle::LOG_REPEAT_INTERVAL;
use hearthdb_state::types::member::Member;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::handshake::message::Channel;

/// A peer is considered unreachable once a channel to it has failed continuously for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// A channel's failures are forgotten if it has not been used for this long, since this node may no
/// longer be the leader.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// Tracks the reachability of one member.
pub(crate) struct Reachability {
    pub(crate) member: Member,
    /// Whether `failures` is non-empty. Checked on every response, to avoid taking the lock.
    has_failures: AtomicBool,
    /// A mutex, never held across an await.
    failures: Mutex<FailureState>,
}

/// The channels to a peer that are currently failing.
#[derive(Debug, Default)]
struct FailureState {
    failing: Vec<FailingChannel>,
    /// The time at which the peer became unreachable, and the time at which that was last logged.
    reported: Option<(Instant, Instant)>,
}

/// A channel on which every attempt has failed since `since`.
#[derive(Debug)]
struct FailingChannel {
    channel: Channel,
    since: Instant,
    last_failed_at: Instant,
}

/// A reachability change that should be logged. Durations are measured from the first failure.
#[derive(Debug, PartialEq, Eq)]
enum ReachabilityEvent {
    Unreachable(Duration),
    StillUnreachable(Duration),
    Recovered(Duration),
}

impl Reachability {
    pub(crate) fn new(member: Member) -> Self {
        Self { member, has_failures: AtomicBool::new(false), failures: Mutex::default() }
    }

    /// Records a failed attempt on `channel`.
    pub(crate) fn record_failure(&self, channel: Channel, error: &dyn fmt::Display) {
        let mut failures = self.failures.lock();
        let event = failures.record_failure(channel, Instant::now());
        self.has_failures.store(true, Ordering::Relaxed);
        drop(failures);
        let peer = &self.member;
        match event {
            Some(ReachabilityEvent::Unreachable(duration)) => {
                tracing::warn!(%peer, %channel, %error, ?duration, "a peer is unreachable")
            }
            Some(ReachabilityEvent::StillUnreachable(duration)) => {
                tracing::warn!(%peer, %channel, %error, ?duration, "a peer is still unreachable");
            }
            Some(ReachabilityEvent::Recovered(_)) | None => {
                tracing::debug!(%peer, %channel, %error, "a request to a peer failed")
            }
        }
    }

    /// Records a response from the peer on `channel`.
    pub(crate) fn record_success(&self, channel: Channel) {
        if !self.has_failures.load(Ordering::Relaxed) {
            return;
        }
        let mut failures = self.failures.lock();
        let event = failures.record_success(channel, Instant::now());
        self.has_failures.store(!failures.is_clear(), Ordering::Relaxed);
        drop(failures);
        if let Some(ReachabilityEvent::Recovered(after)) = event {
            tracing::info!(peer = %self.member, ?after, "a peer is reachable again");
        }
    }
}

impl FailureState {
    fn record_failure(&mut self, channel: Channel, now: Instant) -> Option<ReachabilityEvent> {
        self.forget_stale(now);
        let since = match self.failing.iter_mut().find(|failing| failing.channel == channel) {
            Some(failing) => {
                failing.last_failed_at = now;
                failing.since
            }
            None => {
                self.failing.push(FailingChannel { channel, since: now, last_failed_at: now });
                now
            }
        };
        match &mut self.reported {
            None if now - since >= UNREACHABLE_AFTER => {
                self.reported = Some((since, now));
                Some(ReachabilityEvent::Unreachable(now - since))
            }
            Some((since, logged_at)) if now - *logged_at >= LOG_REPEAT_INTERVAL => {
                *logged_at = now;
                Some(ReachabilityEvent::StillUnreachable(now - *since))
            }
            _ => None,
        }
    }

    fn record_success(&mut self, channel: Channel, now: Instant) -> Option<ReachabilityEvent> {
        self.forget_stale(now);
        self.failing.retain(|failing| failing.channel != channel);
        if !self.failing.is_empty() {
            return None;
        }
        self.reported.take().map(|(since, _)| ReachabilityEvent::Recovered(now - since))
    }

    fn forget_stale(&mut self, now: Instant) {
        self.failing.retain(|failing| now - failing.last_failed_at < STALE_AFTER);
    }

    fn is_clear(&self) -> bool {
        self.failing.is_empty() && self.reported.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::ReachabilityEvent::{Recovered, StillUnreachable, Unreachable};
    use super::*;
    use crate::transport::handshake::message::Channel::{Append, Control};

    /// Replays `events` at the given millisecond offsets and returns what would be logged. `Err` is
    /// a failure and `Ok` a response.
    fn replay(events: &[(u64, Result<Channel, Channel>)]) -> Vec<(u64, ReachabilityEvent)> {
        let (start, mut failures) = (Instant::now(), FailureState::default());
        let mut logged = Vec::new();
        for (ms, event) in events {
            let now = start + Duration::from_millis(*ms);
            let change = match event {
                Ok(channel) => failures.record_success(*channel, now),
                Err(channel) => failures.record_failure(*channel, now),
            };
            logged.extend(change.map(|change| (*ms, change)));
        }
        logged
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn logs_loss_periodic_reminders_and_recovery() {
        let mut events: Vec<(u64, Result<Channel, Channel>)> = Vec::new();
        for tick in (0..700_000).step_by(100) {
            events.push((tick, Err(Control)));
            events.push((tick + 50, Err(Append)));
        }
        events.push((700_000, Ok(Control)));
        events.push((700_100, Ok(Append)));
        events.push((700_200, Ok(Control)));
        assert_eq!(
            replay(&events),
            [
                (1000, Unreachable(ms(1000))),
                (301_000, StillUnreachable(ms(301_000))),
                (601_000, StillUnreachable(ms(601_000))),
                (700_100, Recovered(ms(700_100))),
            ]
        );
    }

    #[test]
    fn brief_or_sporadic_failures_are_not_logged() {
        assert_eq!(
            replay(&[
                (0, Err(Control)),
                (900, Err(Control)),
                (950, Ok(Control)),
                (1100, Err(Control))
            ]),
            []
        );
        // Channels are tracked separately, so a working one does not mask a failing one.
        let one_channel_failing = [
            (0, Err(Append)),
            (500, Ok(Control)),
            (1000, Err(Append)),
            (1100, Ok(Control)),
            (1200, Ok(Append)),
        ];
        assert_eq!(
            replay(&one_channel_failing),
            [(1000, Unreachable(ms(1000))), (1200, Recovered(ms(1200)))]
        );
        // One vote request per election.
        assert_eq!(
            replay(&[(0, Err(Control)), (60_000, Err(Control)), (120_000, Err(Control))]),
            []
        );
    }

    #[test]
    fn unused_channel_does_not_keep_peer_unreachable() {
        let events = [
            (0, Err(Append)),
            (1500, Err(Append)),
            // This node is no longer the leader, and a later vote request succeeds.
            (60_000, Ok(Control)),
        ];
        assert_eq!(
            replay(&events),
            [(1500, Unreachable(ms(1500))), (60_000, Recovered(ms(60_000)))]
        );
    }
}
