//! The writers of one node that wait for a round.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use hearthdb_raft::KeyRange;

use crate::request::problem::{Code, Problem};
use crate::transactions::scheduler::busy_keys::BusyKeys;
use crate::transactions::scheduler::round::{COMMANDS_MAX, SlotSender};

/// Maximum number of members.
const MEMBERS_MAX: usize = 8192;

/// The kind of a member, and of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Speed {
    Fast,
    Slow,
}

pub(super) struct Member {
    /// The start of its transaction.
    pub(super) started: Instant,
    /// The key that most likely caused its last conflict.
    pub(super) busy_key: Option<String>,
    pub(super) sender: SlotSender,
}

#[derive(Default)]
pub(super) struct Queue {
    fast: Lane,
    slow: Lane,
    has_driver: bool,
}

#[derive(Default)]
struct Lane {
    /// Oldest first.
    members: VecDeque<Member>,
    /// The time that its rounds have taken, as in fair queuing (Demers et al., 1989).
    used: Duration,
}

impl Queue {
    /// Adds a member, and returns whether the caller must start the driver.
    pub(super) fn push(&mut self, speed: Speed, member: Member) -> Result<bool, Problem> {
        if self.fast.members.len() + self.slow.members.len() >= MEMBERS_MAX {
            let detail = format!("{MEMBERS_MAX} writes are waiting for busy keys. Retry later");
            return Err(Problem::new(Code::Overloaded, detail));
        }
        let members = &mut self.lanes(speed).0.members;
        members.insert(members.partition_point(|other| other.started <= member.started), member);
        Ok(!std::mem::replace(&mut self.has_driver, true))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fast.members.is_empty() && self.slow.members.is_empty()
    }

    /// Returns whether the driver may end, and if so lets the next member start another.
    pub(super) fn release_driver(&mut self) -> bool {
        self.has_driver = !self.is_empty();
        !self.has_driver
    }

    /// Returns the lane that has members and has used less time.
    pub(super) fn next_speed(&mut self) -> Speed {
        let is_slow = self.fast.members.is_empty()
            || !self.slow.members.is_empty() && self.slow.used < self.fast.used;
        let speed = if is_slow { Speed::Slow } else { Speed::Fast };
        let (next, other) = self.lanes(speed);
        // A lane must not save up time while it is empty.
        other.used = other.used.max(next.used);
        speed
    }

    /// Records the duration of a round.
    pub(super) fn charge(&mut self, speed: Speed, duration: Duration) {
        self.lanes(speed).0.used += duration;
    }

    /// Removes the oldest fast member, if its transaction began by `time`.
    pub(super) fn pop_fast(&mut self, time: Instant) -> Option<SlotSender> {
        self.fast.members.pop_front_if(|member| member.started <= time).map(|member| member.sender)
    }

    /// Removes the oldest slow member of each busy key, of those that began by `time`. A key for
    /// which a second member waits is added to `busy_keys`.
    pub(super) fn take_slow(&mut self, time: Instant, busy_keys: &BusyKeys) -> Vec<SlotSender> {
        let mut taken = Vec::new();
        let mut taken_keys = HashSet::new();
        let mut contended_keys = HashSet::new();
        for member in std::mem::take(&mut self.slow.members) {
            if member.sender.is_closed() {
                continue;
            }
            if let Some(key) = member.busy_key.as_ref().and_then(|key| taken_keys.get(key)) {
                if contended_keys.insert(String::clone(key)) {
                    busy_keys.insert(KeyRange::single(key));
                }
                self.slow.members.push_back(member);
            } else if member.started > time || taken.len() == COMMANDS_MAX {
                self.slow.members.push_back(member);
            } else {
                taken_keys.extend(member.busy_key);
                taken.push(member.sender);
            }
        }
        taken
    }

    /// Fails the members that began by `time`.
    pub(super) fn fail(&mut self, time: Instant, problem: &Problem) {
        for Lane { members, .. } in [&mut self.fast, &mut self.slow] {
            while let Some(member) = members.pop_front_if(|member| member.started <= time) {
                // It may have been cancelled.
                drop(member.sender.send(Err(problem.clone())));
            }
        }
    }

    /// Returns the lane of `speed`, and the other.
    fn lanes(&mut self, speed: Speed) -> (&mut Lane, &mut Lane) {
        match speed {
            Speed::Fast => (&mut self.fast, &mut self.slow),
            Speed::Slow => (&mut self.slow, &mut self.fast),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_slow_round_has_the_oldest_member_of_each_key() {
        let mut queue = Queue::default();
        let start = Instant::now();
        let mut receivers = Vec::new();
        for (started_ms, key) in [(2, "a"), (1, "a"), (3, "b"), (0, "cancelled"), (9, "late")] {
            let (sender, receiver) = oneshot::channel();
            let started = start + Duration::from_millis(started_ms);
            queue
                .push(Speed::Slow, Member { started, busy_key: Some(key.into()), sender })
                .unwrap();
            receivers.extend((key != "cancelled").then_some(receiver));
        }
        let busy_keys = BusyKeys::default();
        let taken = queue.take_slow(start + Duration::from_millis(5), &busy_keys);
        assert_eq!(taken.len(), 2);
        let waiting = queue.slow.members.iter().map(|member| (member.started - start).as_millis());
        assert_eq!(Vec::from_iter(waiting), [2, 9]);
        assert_eq!(["a", "b"].map(|key| busy_keys.overlaps(&KeyRange::single(key))), [true, false]);
    }

    #[test]
    fn each_speed_gets_half_of_the_time_but_saves_none() {
        let mut queue = Queue::default();
        let add = |queue: &mut Queue, speed| {
            let (sender, _) = oneshot::channel();
            queue.push(speed, Member { started: Instant::now(), busy_key: None, sender }).unwrap();
        };
        let run = |queue: &mut Queue| {
            let speed = queue.next_speed();
            let (duration_ms, letter) = if speed == Speed::Fast { (10, 'f') } else { (30, 'S') };
            queue.charge(speed, Duration::from_millis(duration_ms));
            letter
        };
        add(&mut queue, Speed::Fast);
        assert!((0..100).all(|_| run(&mut queue) == 'f'));
        add(&mut queue, Speed::Slow);
        assert_eq!(String::from_iter((0..9).map(|_| run(&mut queue))), "SfffSfffS");
    }
}
