//! Sets of the rows of one scope, as bitmaps of their IDs.
//!
//! A bitmap is divided into blocks of 2,048 IDs. In the file, a block has two bytes for each of its bytes
//! that is not zero: the index, and the byte. One row thus takes 2 bytes, and a full block 512.

use std::collections::BTreeMap;

const BLOCK_BYTES: usize = 256;
const BLOCK_IDS: u32 = 2048;

type Bits = [u8; BLOCK_BYTES];

/// The IDs in one block, as the file stores them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Block<'a> {
    pub(super) number: u32,
    pub(super) encoded: &'a [u8],
}

impl Block<'_> {
    pub(super) fn number_of(id: u32) -> u32 {
        id / BLOCK_IDS
    }

    pub(super) fn ids(self) -> impl Iterator<Item = u32> {
        self.bytes().flat_map(move |[index, byte]| ids_in(self.number, index, byte))
    }

    /// Returns the encoding after each of `ids`, which are within this block, was added if it was absent,
    /// and removed otherwise.
    pub(super) fn toggled(self, ids: &[u32]) -> Vec<u8> {
        let mut bits = [0; BLOCK_BYTES];
        self.add_to(&mut bits);
        for (index, mask) in ids.iter().copied().map(place_of) {
            bits[index] ^= mask;
        }
        (0..=u8::MAX).zip(bits).filter(|(_, byte)| *byte != 0).flat_map(<[u8; 2]>::from).collect()
    }

    fn bytes(self) -> impl Iterator<Item = [u8; 2]> {
        self.encoded.as_chunks().0.iter().copied()
    }

    fn add_to(self, bits: &mut Bits) {
        self.bytes().for_each(|[index, byte]| bits[usize::from(index)] |= byte);
    }
}

#[derive(Debug, Default)]
pub(super) struct IdSet {
    blocks: BTreeMap<u32, Bits>,
}

impl IdSet {
    pub(super) fn len(&self) -> usize {
        let words = self.blocks.values().flat_map(|bits| bits.as_chunks::<8>().0);
        words.map(|word| u64::from_le_bytes(*word).count_ones() as usize).sum()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u32> {
        self.blocks.iter().flat_map(|(number, bits)| {
            (0..=u8::MAX).zip(bits).flat_map(|(index, byte)| ids_in(*number, index, *byte))
        })
    }

    pub(super) fn contains(&self, id: u32) -> bool {
        let (index, mask) = place_of(id);
        self.blocks.get(&Block::number_of(id)).is_some_and(|bits| bits[index] & mask != 0)
    }

    pub(super) fn insert(&mut self, id: u32) {
        let (index, mask) = place_of(id);
        self.bits_mut(Block::number_of(id))[index] |= mask;
    }

    pub(super) fn add(&mut self, block: Block<'_>) {
        block.add_to(self.bits_mut(block.number));
    }

    /// Appends the IDs that both this set and `block` have.
    pub(super) fn append_common(&self, block: Block<'_>, ids: &mut Vec<u32>) {
        let Some(bits) = self.blocks.get(&block.number) else { return };
        for [index, byte] in block.bytes() {
            ids.extend(ids_in(block.number, index, byte & bits[usize::from(index)]));
        }
    }

    pub(super) fn intersect(&mut self, other: &Self) {
        self.blocks.retain(|number, _| other.blocks.contains_key(number));
        self.combine(other, |own, other| own & other);
    }

    pub(super) fn subtract(&mut self, other: &Self) {
        self.combine(other, |own, other| own & !other);
    }

    /// Changes the blocks that both sets have.
    fn combine(&mut self, other: &Self, operation: impl Fn(u8, u8) -> u8) {
        for (number, bits) in &mut self.blocks {
            if let Some(other) = other.blocks.get(number) {
                bits.iter_mut().zip(other).for_each(|(own, other)| *own = operation(*own, *other));
            }
        }
    }

    fn bits_mut(&mut self, number: u32) -> &mut Bits {
        self.blocks.entry(number).or_insert_with(|| [0; BLOCK_BYTES])
    }
}

impl FromIterator<u32> for IdSet {
    fn from_iter<I: IntoIterator<Item = u32>>(ids: I) -> Self {
        let mut set = Self::default();
        ids.into_iter().for_each(|id| set.insert(id));
        set
    }
}

/// Returns the index of an ID's byte in its block, and its bit.
fn place_of(id: u32) -> (usize, u8) {
    ((id % BLOCK_IDS / 8) as usize, 1 << (id % 8))
}

fn ids_in(block: u32, index: u8, mut byte: u8) -> impl Iterator<Item = u32> {
    // A damaged file can have any number.
    let first = block.wrapping_mul(BLOCK_IDS) + 8 * u32::from(index);
    std::iter::from_fn(move || {
        let bit = (byte != 0).then(|| byte.trailing_zeros())?;
        byte &= byte - 1;
        Some(first + bit)
    })
}

#[test]
fn sets_span_blocks() {
    let encoded = Block { number: 1, encoded: &[] }.toggled(&[2048, 2049, 3000, 4095, 2049]);
    let block = Block { number: 1, encoded: &encoded };
    assert!(block.ids().eq([2048, 3000, 4095]));
    assert!(block.toggled(&[4095, 2048, 3000]).is_empty());

    let mut set = IdSet::from_iter([0, 2047, 3000, u32::MAX]);
    let mut common = Vec::new();
    set.append_common(block, &mut common);
    assert_eq!(common, [3000]);
    set.add(block);
    set.subtract(&IdSet::from_iter([2047, 2048, 9000]));
    assert!(set.iter().eq([0, 3000, 4095, u32::MAX]));
    set.intersect(&IdSet::from_iter([1, 4095, 9000]));
    assert_eq!((set.len(), set.contains(4095), set.contains(u32::MAX)), (1, true, false));
}
