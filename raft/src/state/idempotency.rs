//! What was answered under idempotency keys, so that a write which is sent again is not applied again.
//!
//! The table is a part of the replicated state: it is in checkpoints and snapshots, and what is kept
//! follows from the commands alone. A command carries for how long its answer is kept, because settings can
//! differ between nodes. Answers leave in the order in which they came, when their time is up.
//!
//! **What bounds it.** The leader, which refuses writes with idempotency keys before it proposes them when there is no
//! room for their answers ([`crate::consensus::answer_room`]). Applying one never drops another's answer before its time, and
//! needs no bound: beyond that of the leader lie the answers to what was in flight when it was reached.

use crate::codec::CodecError;
use crate::command::op::{Idempotency, IdempotencyKey};
use crate::command::reply::{Applied, Reply};
use crate::mutation;
use crate::state::answers::{Answer, ByRevision, Remembered};
use crate::state::contents::State;
use crate::state::hash;

/// Answers that one command forgets at most, so that no command takes long; more than the one that it
/// adds, so that a table which became too large shrinks.
const FORGOTTEN_MAX: usize = 64;

impl State {
    /// Returns whether a reply is cached under the idempotency key `key` of `principal`.
    pub fn has_cached_reply(&self, principal: Option<&str>, key: &IdempotencyKey) -> bool {
        self.answers.knows(&key.scoped_to(principal), self.clock_ms)
    }

    /// Returns the reply to a command whose idempotency key was used before.
    ///
    /// # Errors
    /// [`CodecError`] if the cached reply is corrupt. The node must then stop.
    pub(super) fn replay(&self, idempotency: &Idempotency) -> Result<Option<Applied>, CodecError> {
        let cached = self.answers.get(&idempotency.key).filter(|_| !mutation::is("applied-again"));
        Ok(match cached.filter(|cached| cached.expires_at_ms() > self.clock_ms) {
            None => None,
            Some(cached) if cached.fingerprint() != idempotency.fingerprint => Some(Reply::KeyReused.into()),
            Some(cached) => Some(Applied { reply: cached.reply()?, replay_of: Some(cached.revision()) }),
        })
    }

    /// Caches the reply to the command at `revision`, and returns it.
    ///
    /// # Errors
    /// [`CodecError`] if the reply cannot be encoded. The node must then stop.
    pub(super) fn cache_reply(
        &mut self,
        idempotency: &Idempotency,
        revision: u64,
        reply: Reply,
    ) -> Result<Applied, CodecError> {
        // One whose time is up.
        self.forget_answer(&idempotency.key);
        let answer = Remembered {
            fingerprint: idempotency.fingerprint,
            revision,
            expires_at_ms: self.clock_ms.saturating_add(idempotency.window_ms),
            reply,
        };
        let kept = self.restore_answer(&idempotency.key, &answer)?;
        self.unsaved.note_answer(kept);
        self.forget_answers(FORGOTTEN_MAX);
        Ok(answer.reply.into())
    }

    /// Forgets answers whose time is up, at most this many.
    pub(crate) fn forget_answers(&mut self, answers_max: usize) {
        for _ in 0..answers_max {
            if !self.oldest_answer_is_due() {
                break;
            }
            self.forget_oldest_answer();
        }
    }

    /// Puts back an answer, also one that was read from disk.
    ///
    /// # Errors
    /// [`CodecError`] when it is too large.
    pub(crate) fn restore_answer(&mut self, key: &str, answer: &Remembered) -> Result<Answer, CodecError> {
        let answer = Answer::new(key, answer)?;
        self.hash = self.hash.wrapping_add(hash::of_answer(&answer));
        let (principal, _) = IdempotencyKey::split_scope(key);
        self.answers.key_usage.add(principal, 1);
        self.answers.byte_usage.add(principal, answer.memory_bytes());
        self.answers.by_revision.insert(ByRevision(answer.clone()));
        self.answers.by_key.insert(answer.clone());
        Ok(answer)
    }

    fn oldest_answer_is_due(&self) -> bool {
        self.answers.oldest_expires_at_ms().is_some_and(|expires_at_ms| expires_at_ms <= self.clock_ms)
    }

    fn forget_oldest_answer(&mut self) {
        if let Some(ByRevision(oldest)) = self.answers.by_revision.get_min() {
            let oldest = oldest.clone();
            self.forget_answer(oldest.key());
        }
    }

    /// Takes back what [`State::restore_answer`] did, if there is an answer under `key`.
    pub(crate) fn forget_answer(&mut self, key: &str) {
        let Some(answer) = self.answers.by_key.remove(key.as_bytes()) else { return };
        let (principal, _) = IdempotencyKey::split_scope(key);
        self.answers.key_usage.subtract(principal, 1);
        self.answers.byte_usage.subtract(principal, answer.memory_bytes());
        self.hash = self.hash.wrapping_sub(hash::of_answer(&answer));
        self.unsaved.note_forgotten(&answer);
        self.answers.by_revision.remove(&ByRevision(answer));
    }
}
