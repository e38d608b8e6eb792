//! The idempotency keys of writes for which the application has chosen none.

use std::mem;

use parking_lot::Mutex;

/// The last key and number of each sequence that has no write in progress.
static IDLE: Mutex<Vec<(String, u64)>> = Mutex::new(Vec::new());

/// An idempotency key that supersedes the previous one of its sequence, as a client's serial number
/// does in Ongaro, *Consensus: Bridging Theory and Practice*, 6.3.
///
/// The cluster keeps one response for each sequence, so the idempotency table grows with the number
/// of concurrent writes and not with their rate. Keep the key for as long as the write is retried.
#[derive(Debug)]
pub struct SequencedKey {
    text: String,
    number: u64,
}

impl SequencedKey {
    /// Returns the next key of an idle sequence, or the first of a new one.
    pub fn acquire() -> Self {
        let new_sequence = || (format!("~{:032x}~{:016x}", rand::random::<u128>(), 0), 0);
        let (mut text, last) = IDLE.lock().pop().unwrap_or_else(new_sequence);
        let digits = format!("{:x}", last + 1);
        text.replace_range(text.len() - digits.len().., &digits);
        Self { text, number: last + 1 }
    }

    /// Returns the key, as `~SEQUENCE~NUMBER`.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl Drop for SequencedKey {
    fn drop(&mut self) {
        IDLE.lock().push((mem::take(&mut self.text), self.number));
    }
}
