//! The keys that a change of any size has yet to visit.
//!
//! As strings, the keys of a whole table would take about half as much memory as the table. Here each is
//! stored as its difference from the previous one, which is a few bytes for consecutive IDs.

use std::collections::{BTreeMap, VecDeque};

use crate::Result;
use crate::backend::{ListMemory, UNRESERVED_BYTES_MAX};

/// Ends a key. It does not occur in UTF-8.
const TERMINATOR: u8 = 0xff;
/// The size of the keys that are unpacked and sorted at once.
const RUN_BYTES: usize = 512 * 1024;
const TOO_LARGE_REMEDY: &str = "Change a part of it at a time, with `range` or `limit`";

/// A queue of keys.
pub(crate) struct PackedKeys {
    /// For each key: the length of the prefix that it shares with the previous one as a little-endian
    /// `u16`, its other bytes, and [`TERMINATOR`]. No key spans two blocks.
    blocks: VecDeque<Vec<u8>>,
    /// The total capacity of `blocks`.
    bytes: usize,
    /// The position of the first key in the first block.
    start: usize,
    last_pushed: String,
    last_popped: Vec<u8>,
    memory: Option<Box<dyn ListMemory>>,
}

impl PackedKeys {
    /// The capacity of a block, which holds the longest key.
    const BLOCK_BYTES: usize = 32 * 1024;

    pub(crate) fn new(memory: Option<Box<dyn ListMemory>>) -> Self {
        let (blocks, last_pushed, last_popped) = <_>::default();
        Self { blocks, bytes: 0, start: 0, last_pushed, last_popped, memory }
    }

    pub(crate) fn push(&mut self, key: String) {
        let pairs = key.bytes().zip(self.last_pushed.bytes());
        let shared = u16::try_from(pairs.take_while(|(a, b)| a == b).count()).unwrap_or(u16::MAX);
        let packed =
            [&shared.to_le_bytes(), &key.as_bytes()[shared.into()..], &[TERMINATOR]].concat();
        match self.blocks.back_mut() {
            Some(block) if block.len() + packed.len() <= block.capacity() => block.extend(packed),
            _ => {
                let mut block = Vec::with_capacity(Self::BLOCK_BYTES);
                block.extend(packed);
                self.bytes += block.capacity();
                self.blocks.push_back(block);
            }
        }
        self.last_pushed = key;
    }

    pub(crate) fn pop(&mut self) -> Option<String> {
        let block = self.blocks.front()?;
        let (shared, rest) = block[self.start..].split_first_chunk()?;
        let suffix = rest.split(|byte| *byte == TERMINATOR).next()?;
        self.last_popped.truncate(u16::from_le_bytes(*shared).into());
        self.last_popped.extend(suffix);
        self.start += shared.len() + suffix.len() + 1;
        if self.start == block.len() {
            self.bytes -= block.capacity();
            self.start = 0;
            self.blocks.pop_front();
        }
        Some(String::from_utf8_lossy(&self.last_popped).into_owned())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(crate) fn last_pushed(&self) -> &str {
        &self.last_pushed
    }

    /// Sorts the keys that `keep` accepts, and keeps the first `limit`. They must be distinct. This is a merge
    /// sort of packed runs, so it needs little more memory than the queue.
    pub(crate) async fn sort(
        &mut self,
        is_reverse: bool,
        keep: impl Fn(&str) -> bool,
        limit: usize,
    ) {
        let mut runs = Vec::new();
        while !self.is_empty() {
            let mut keys = Vec::new();
            let mut bytes = 0;
            while bytes < RUN_BYTES
                && let Some(key) = self.pop()
            {
                bytes += key.len();
                keys.extend(keep(&key).then_some(key));
            }
            keys.sort_unstable();
            if is_reverse {
                keys.reverse();
            }
            let mut run = Self::new(None);
            keys.into_iter().for_each(|key| run.push(key));
            runs.push(run);
            tokio::task::yield_now().await;
        }
        let mut heads = BTreeMap::new();
        for mut run in runs {
            heads.extend(run.pop().map(|key| (key, run)));
        }
        for _ in 0..limit {
            let head = if is_reverse { heads.pop_last() } else { heads.pop_first() };
            let Some((key, mut run)) = head else { break };
            self.push(key);
            heads.extend(run.pop().map(|key| (key, run)));
            tokio::task::consume_budget().await;
        }
    }

    /// Fits the reservation to the keys. It waits or fails only if they have grown.
    pub(crate) async fn reserve(&mut self) -> Result<()> {
        match &mut self.memory {
            Some(memory) if self.bytes > UNRESERVED_BYTES_MAX => {
                memory.hold(self.bytes, TOO_LARGE_REMEDY).await
            }
            _ => Ok(()),
        }
    }
}

#[test]
fn keys_return_in_order_and_consecutive_ids_take_a_few_bytes() {
    let ids = (0..100_000).map(|id| format!("messages/{id:020}"));
    let long = "k".repeat(16 * 1024);
    let others = ["é", "è", "èa", "è", "", &long, "a", &long, "b", &long].map(str::to_owned);
    let keys = Vec::from_iter(ids.chain(others));
    let mut packed = PackedKeys::new(None);
    keys.iter().for_each(|key| packed.push(key.clone()));
    assert!(packed.bytes < 6 * keys.len(), "{}", packed.bytes);
    assert!(std::iter::from_fn(|| packed.pop()).eq(keys));
    assert_eq!(packed.bytes, 0);
}

#[cfg(test)]
#[tokio::test]
async fn a_sort_merges_its_runs() {
    let key = |id: u64| format!("messages/{id:020}");
    for is_reverse in [false, true] {
        let mut packed = PackedKeys::new(None);
        (0..50_000).for_each(|id| packed.push(key(id * 7919 % 50_000)));
        packed.sort(is_reverse, |key| !key.ends_with('7'), 40_000).await;
        let mut expected = Vec::from_iter((0..50_000).filter(|id| id % 10 != 7).map(key));
        if is_reverse {
            expected.reverse();
        }
        assert_eq!(packed.last_pushed(), expected[39_999]);
        assert!(std::iter::from_fn(|| packed.pop()).eq(expected.into_iter().take(40_000)));
    }
}
