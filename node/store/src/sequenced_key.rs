//! The idempotency keys of writes for which the application has chosen none.

use std::fmt;

use parking_lot::Mutex;

/// The ID and the last number of each sequence that has no write in progress.
static IDLE: Mutex<Vec<(u128, u64)>> = Mutex::new(Vec::new());

/// An idempotency key that supersedes the previous one of its sequence, as a client's serial number
/// does in Ongaro, *Consensus: Bridging Theory and Practice*, 6.3.
///
/// The cluster keeps one response for each sequence, so the idempotency table grows with the number
/// of concurrent writes and not with their rate. Keep the key for as long as the write is retried.
#[derive(Debug)]
pub struct SequencedKey {
    sequence: u128,
    number: u64,
}

impl SequencedKey {
    /// Returns the next key of an idle sequence, or the first of a new one.
    pub fn acquire() -> Self {
        let (sequence, last) = IDLE.lock().pop().unwrap_or_else(|| (rand::random(), 0));
        Self { sequence, number: last + 1 }
    }
}

impl fmt::Display for SequencedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "~{:032x}~{:016x}", self.sequence, self.number)
    }
}

impl Drop for SequencedKey {
    fn drop(&mut self) {
        IDLE.lock().push((self.sequence, self.number));
    }
}
