//! Request bodies that arrive in chunks.

use bytes::Bytes;

/// Number of copies of a body held in memory: as received, parsed, encoded as a command, and in
/// transit to the leader.
pub const BODY_COPIES: usize = 4;

/// Accumulates the chunks of a body. A single chunk is kept without copying. Multiple chunks are
/// concatenated immediately, because each one pins its read buffer and many small chunks would
/// use far more memory than their length.
#[derive(Default)]
pub struct ChunkBuffer {
    /// The only chunk so far. Empty once a second chunk has arrived.
    first: Bytes,
    joined: Vec<u8>,
    expected_bytes: usize,
}

impl ChunkBuffer {
    /// Creates a buffer for a body whose memory is reserved.
    pub fn expecting(expected_bytes: usize) -> Self {
        Self { expected_bytes, ..Self::default() }
    }

    pub fn push(&mut self, chunk: Bytes) {
        if self.joined.is_empty() && self.first.is_empty() {
            self.first = chunk;
            return;
        }
        self.joined.reserve_exact(std::mem::take(&mut self.expected_bytes));
        self.joined.extend_from_slice(&std::mem::take(&mut self.first));
        self.joined.extend_from_slice(&chunk);
    }

    pub fn into_bytes(self) -> Bytes {
        if self.joined.is_empty() { self.first } else { self.joined.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_chunks_use_bounded_memory() {
        let mut chunks = ChunkBuffer::default();
        assert_eq!(ChunkBuffer::default().into_bytes(), "");
        let body: Bytes = (0..100_000).map(|number: u32| number.to_le_bytes()[0]).collect();
        // Include empty chunks.
        for range in [0..0, 0..1, 1..1].into_iter().chain((1..body.len()).map(|at| at..at + 1)) {
            chunks.push(body.slice(range));
        }
        assert!(chunks.first.is_empty() && chunks.joined.capacity() <= 2 * body.len());
        assert_eq!(chunks.into_bytes(), body);
        let mut single = ChunkBuffer::default();
        single.push(body.clone());
        assert_eq!(
            single.into_bytes().as_ptr(),
            body.as_ptr(),
            "a single chunk must not be copied"
        );
    }
}
