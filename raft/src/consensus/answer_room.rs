//! Room for the answers that are kept under idempotency keys.
//!
//! To apply a write once however often it is sent, its answer has to be kept for the whole window. So that this promise
//! can always be kept, a leader that has no room for another answer refuses the write before it proposes it. What was
//! proposed is applied and remembered: the answers to writes in flight, at most `raft.proposals_max`, may go beyond
//! the bound.

use std::sync::atomic::{AtomicU8, Ordering};

use crate::command::Command;
use crate::command::context::principal_share;
use crate::command::op::{Idempotency, IdempotencyKey};
use crate::consensus::outcome::WriteRefusal;
use crate::state::contents::State;
use crate::state::machine::Published;
use crate::time::clock::Clock;

/// The bounds, from the `idempotency.` keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AnswerLimits {
    /// Memory for answers.
    pub(crate) bytes_max: u64,
    /// How many there may be.
    pub(crate) keys_max: u64,
}

/// How full it is, as far as the log was told. Each is told once, until there is plenty of room again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
enum Warned {
    Nothing = 0,
    /// Less than a fifth of one principal's share may be left.
    High = 1,
    Full = 2,
}

/// Refuses writes whose answers could not be kept.
pub(crate) struct AnswerRoom {
    limits: AnswerLimits,
    /// A [`Warned`].
    warned: AtomicU8,
}

impl AnswerRoom {
    pub(crate) fn new(limits: AnswerLimits) -> Self {
        Self { limits, warned: AtomicU8::new(Warned::Nothing as u8) }
    }

    /// Refuses `command` when its answer would have to be kept and there is no room. To be called by the leader.
    pub(crate) fn check(
        &self,
        published: &Published,
        clock: &Clock,
        command: &Command,
    ) -> Result<(), WriteRefusal> {
        let (answers, bytes) = published.answers();
        let AnswerLimits { bytes_max, keys_max } = self.limits;
        let is_beyond = |percent: u64| {
            answers >= keys_max.saturating_mul(percent) / 100
                || bytes >= bytes_max.saturating_mul(percent) / 100
        };
        let may_be_full = answers >= principal_share(keys_max) || bytes >= principal_share(bytes_max);
        if !may_be_full && !is_beyond(50) {
            // Nearly always so already: then this cache line is only read.
            if self.warned.load(Ordering::Relaxed) != Warned::Nothing as u8 {
                self.warned.store(Warned::Nothing as u8, Ordering::Relaxed);
            }
            return Ok(());
        }
        // The command was validated before this check.
        let Ok(Some(idempotency)) = command.idempotency() else { return Ok(()) };
        let (principal, _) = IdempotencyKey::split_scope(&idempotency.key);
        let is_full = |state: &State| {
            state.answers.key_usage.limit_reached(principal, keys_max).is_some()
                || state.answers.byte_usage.limit_reached(principal, bytes_max).is_some()
        };
        if !(may_be_full && published.look(is_full)) {
            if is_beyond(60) && self.is_news(Warned::High) {
                tracing::warn!(answers, bytes, bytes_max, "{HIGH}");
            }
            return Ok(());
        }
        // What the state has stands still while writes are refused.
        let now_ms = clock.now_ms().unwrap_or(0);
        match published.look(|state| ends_in_ms(state, &idempotency, now_ms.max(state.clock_ms))) {
            // To apply it makes room: answers whose time is up go with it.
            None | Some(0) => Ok(()),
            Some(ends_in_ms) => {
                if self.is_news(Warned::Full) {
                    tracing::warn!(principal, answers, bytes, bytes_max, ends_in_ms, "{FULL}");
                }
                Err(WriteRefusal::AnswersFull { answers, ends_in_ms })
            }
        }
    }

    /// Whether the log was not told yet.
    fn is_news(&self, now: Warned) -> bool {
        self.warned.fetch_max(now as u8, Ordering::Relaxed) < now as u8
    }
}

const HIGH: &str = "idempotency.bytes_max or .keys_max is nearly reached: soon writes with an Idempotency-Key are refused; \
                    raise it, or shorten idempotency.window";
const FULL: &str = "idempotency.bytes_max or .keys_max is reached: writes with an Idempotency-Key are refused until \
                    answers have been kept for idempotency.window";

/// Milliseconds from `clock_ms` until the oldest answer is forgotten; `None` when the answer to the write is kept
/// already, and only wanted again.
fn ends_in_ms(state: &State, idempotency: &Idempotency, clock_ms: u64) -> Option<u64> {
    if state.answers.knows(&idempotency.key, clock_ms) {
        return None;
    }
    let ends_at_ms = state.answers.oldest_expires_at_ms().unwrap_or(clock_ms);
    Some(ends_at_ms.saturating_sub(clock_ms))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::command::op::Op;
    use crate::state::tests::{age, apply_at};
    use crate::time::clock::BootTime;

    fn write(key: &str) -> Command {
        Command::encode_once(
            &Default::default(),
            &age("n", 1),
            &key.parse().unwrap(),
            Duration::from_secs(60),
        )
        .unwrap()
    }

    fn room(bytes_max: u64, keys_max: u64) -> AnswerRoom {
        AnswerRoom::new(AnswerLimits { bytes_max, keys_max })
    }

    #[test]
    fn without_room_only_what_has_to_be_remembered_is_refused() {
        let mut state = State::default();
        apply_at(&mut state, 1, 1000, write("a"));
        apply_at(&mut state, 2, 11_000, write("b"));
        let bytes = state.answers.memory_bytes();
        let published = Published::new(Arc::new(state));
        let another = write("c");
        let clock = Clock::new(None);
        for full in [room(bytes, u64::MAX), room(u64::MAX, 2), room(1, 1)] {
            let refused = full.check(&published, &clock, &another);
            let Err(WriteRefusal::AnswersFull { answers: 2, ends_in_ms: 50_000 }) = refused else {
                panic!("{refused:?}")
            };
            for taken in [
                // Its answer is kept already.
                write("a"),
                Command::encode(&Op::Delete { key: "k".into() }).unwrap(),
            ] {
                full.check(&published, &clock, &taken).unwrap();
            }
        }
        room(bytes + 1, 3).check(&published, &clock, &another).unwrap();
    }

    /// While every write is refused, the state's own clock stands still.
    #[test]
    fn there_is_room_again_when_the_time_of_the_oldest_answer_is_up() {
        let mut state = State::default();
        apply_at(&mut state, 1, 1000, write("a"));
        let published = Published::new(Arc::new(state));
        let (full, another) = (room(u64::MAX, 1), write("b"));
        let check = |clock_ms| {
            let clock = Clock::new(None);
            clock.settle(clock_ms, BootTime::now(), &[]);
            full.check(&published, &clock, &another)
        };
        let refused = check(31_000).unwrap_err();
        assert!(matches!(refused, WriteRefusal::AnswersFull { ends_in_ms: 1..=30_000, .. }), "{refused:?}");
        check(61_000).unwrap();
    }

    #[test]
    fn the_log_is_told_once_of_each_until_there_is_room_again() {
        let room = room(1000, 1000);
        assert!(room.is_news(Warned::High) && !room.is_news(Warned::High));
        assert!(room.is_news(Warned::Full) && !room.is_news(Warned::Full) && !room.is_news(Warned::High));
        let another = write("c");
        room.check(&Published::new(Arc::new(State::default())), &Clock::new(None), &another).unwrap();
        assert!(room.is_news(Warned::High));
    }
}
