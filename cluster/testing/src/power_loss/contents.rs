//! What is in a file: as its readers see it, and as it is on the disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::StdRng;

/// What the kernel writes back as one.
pub const PAGE_BYTES: usize = 4096;
/// What a disk writes as one.
pub const SECTOR_BYTES: usize = 512;

type Page = [u8; PAGE_BYTES];

/// A length and the pages up to there. A page that was never written reads as zeros and takes no memory; one
/// that is the same in two images is there once.
#[derive(Clone, Debug, Default)]
struct Bytes {
    len: u64,
    pages: Vec<Option<Arc<Page>>>,
}

impl Bytes {
    /// Cuts off what is behind `len`, or lets zeros follow.
    fn resize(&mut self, len: u64) {
        self.pages.resize(page_of(len.next_multiple_of(PAGE_BYTES as u64)), None);
        let tail = within_page(len);
        if len < self.len
            && tail > 0
            && let Some(Some(last)) = self.pages.last_mut()
        {
            Arc::make_mut(last)[tail..].fill(0);
        }
        self.len = len;
    }
}

/// What of the unsynced parts of files is on the disk after a power loss.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kept {
    /// Nothing.
    Nothing,
    /// Everything.
    Everything,
    /// Each part of this many bytes with this probability; and the old length or the new one.
    Parts { bytes: usize, probability: f64 },
}

/// A file's two images, and which pages of the one are still to be written to the other.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    now: Bytes,
    durable: Bytes,
    dirty: BTreeSet<usize>,
}

impl Contents {
    pub(super) fn len(&self) -> u64 {
        self.now.len
    }

    /// Bytes that it takes on the disk, or will.
    pub(super) fn allocated_bytes(&self) -> u64 {
        (self.now.pages.iter().flatten().count() * PAGE_BYTES) as u64
    }

    /// The bytes from `offset` on, at most `len`, up to the end.
    pub(super) fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let end = offset.saturating_add(len as u64).min(self.now.len);
        let mut bytes = Vec::with_capacity(usize::try_from(end.saturating_sub(offset)).unwrap_or(0));
        let mut at = offset;
        while at < end {
            let (begin, piece) = piece(at, end);
            match self.now.pages.get(page_of(at)) {
                Some(Some(page)) => bytes.extend_from_slice(&page[begin..begin + piece]),
                _ => bytes.resize(bytes.len() + piece, 0),
            }
            at += piece as u64;
        }
        bytes
    }

    /// Answers whether that took room that it did not have: then the file's metadata has changed too.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> bool {
        let end = offset + bytes.len() as u64;
        let mut allocated = end > self.now.len;
        if allocated {
            self.now.resize(end);
        }
        let (mut at, mut rest) = (offset, bytes);
        while at < end {
            let (begin, len) = piece(at, end);
            let (piece, after) = rest.split_at(len);
            let page = &mut self.now.pages[page_of(at)];
            allocated |= page.is_none();
            Arc::make_mut(page.get_or_insert_with(|| Arc::new([0; PAGE_BYTES])))[begin..begin + len]
                .copy_from_slice(piece);
            self.dirty.insert(page_of(at));
            (at, rest) = (at + len as u64, after);
        }
        allocated
    }

    /// Overwrites with zeros, within the length.
    pub(super) fn clear(&mut self, offset: u64, len: u64) {
        let end = offset.saturating_add(len).min(self.now.len);
        let mut at = offset;
        while at < end {
            let (begin, piece) = piece(at, end);
            let page = &mut self.now.pages[page_of(at)];
            if piece == PAGE_BYTES {
                *page = None;
            } else if let Some(page) = page {
                Arc::make_mut(page)[begin..begin + piece].fill(0);
            }
            self.dirty.insert(page_of(at));
            at += piece as u64;
        }
    }

    pub(super) fn resize(&mut self, len: u64) {
        // What was cut off must not come back when the file grows again.
        let cut = page_of(len)..self.now.pages.len();
        self.dirty.extend(cut);
        self.now.resize(len);
    }

    /// An fsync: what is dirty is on the disk.
    pub(super) fn sync(&mut self) {
        self.durable.resize(self.now.len);
        for number in std::mem::take(&mut self.dirty) {
            copy(&self.now, &mut self.durable, number);
        }
    }

    /// A write that does not return before it is on the disk (`O_DSYNC`).
    pub(super) fn sync_written(&mut self, offset: u64, len: usize) {
        let end = offset + len as u64;
        if end > self.durable.len {
            self.durable.resize(end);
        }
        for number in page_of(offset)..page_of(end.next_multiple_of(PAGE_BYTES as u64)) {
            self.dirty.remove(&number);
            copy(&self.now, &mut self.durable, number);
        }
    }

    /// An fsync that failed: Linux marks the pages clean all the same, and no later fsync writes them.
    pub(super) fn fail_sync(&mut self) {
        self.dirty.clear();
    }

    /// The power was lost: both images are what is on the disk.
    pub(super) fn lose_power(&mut self, kept: Kept, random: &mut StdRng) {
        let dirty = std::mem::take(&mut self.dirty);
        let len = match kept {
            Kept::Nothing => self.durable.len,
            Kept::Everything => self.now.len,
            Kept::Parts { .. } if random.random() => self.now.len,
            Kept::Parts { .. } => self.durable.len,
        };
        self.durable.resize(len);
        for number in dirty {
            match kept {
                Kept::Nothing => {}
                Kept::Everything => copy(&self.now, &mut self.durable, number),
                Kept::Parts { bytes, probability } => {
                    for part in 0..PAGE_BYTES / bytes {
                        if random.random_bool(probability) {
                            copy_part(&self.now, &mut self.durable, number, part * bytes..(part + 1) * bytes);
                        }
                    }
                }
            }
        }
        // Cuts the last page at the length.
        self.durable.len = u64::MAX;
        self.durable.resize(len);
        self.now = self.durable.clone();
    }
}

fn copy(from: &Bytes, to: &mut Bytes, number: usize) {
    if let Some(page) = to.pages.get_mut(number) {
        *page = from.pages.get(number).cloned().flatten();
    }
}

fn copy_part(from: &Bytes, to: &mut Bytes, number: usize, part: std::ops::Range<usize>) {
    let Some(page) = to.pages.get_mut(number) else { return };
    let page = Arc::make_mut(page.get_or_insert_with(|| Arc::new([0; PAGE_BYTES])));
    match from.pages.get(number) {
        Some(Some(new)) => page[part.clone()].copy_from_slice(&new[part]),
        _ => page[part].fill(0),
    }
}

/// The number of the page that holds `offset`.
fn page_of(offset: u64) -> usize {
    usize::try_from(offset / PAGE_BYTES as u64).unwrap_or(usize::MAX)
}

fn within_page(offset: u64) -> usize {
    usize::try_from(offset % PAGE_BYTES as u64).unwrap_or(0)
}

/// Where in its page `at` is, and how many bytes from there belong to both the page and what ends at `end`.
fn piece(at: u64, end: u64) -> (usize, usize) {
    let begin = within_page(at);
    (begin, usize::try_from(end - at).unwrap_or(usize::MAX).min(PAGE_BYTES - begin))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn written(bytes: &[u8]) -> Contents {
        let mut file = Contents::default();
        file.write(0, bytes);
        file
    }

    fn all(file: &Contents) -> Vec<u8> {
        file.read(0, usize::MAX >> 1)
    }

    #[test]
    fn reads_what_was_written_and_zeros_between() {
        let mut file = written(b"abc");
        assert!(file.write(5000, b"de"), "it grew");
        assert!(!file.write(4998, b"x"), "the page was there");
        assert_eq!(file.len(), 5002);
        assert_eq!(file.read(0, 4), b"abc\0");
        assert_eq!(file.read(4997, 100), b"\0x\0de");
        assert_eq!(file.read(6000, 5), b"");
        file.resize(2);
        file.resize(4);
        assert_eq!(all(&file), b"ab\0\0");
        file.write(0, b"abcd");
        file.clear(1, 2);
        assert_eq!(all(&file), b"a\0\0d");
    }

    #[test]
    fn only_what_was_synced_is_kept_for_sure() {
        let mut random = StdRng::seed_from_u64(1);
        let mut file = written(b"old");
        file.sync();
        file.write(0, b"new and longer");
        file.lose_power(Kept::Nothing, &mut random);
        assert_eq!(all(&file), b"old");
        file.write(0, b"new and longer");
        file.lose_power(Kept::Everything, &mut random);
        assert_eq!(all(&file), b"new and longer");
        file.resize(3);
        file.lose_power(Kept::Nothing, &mut random);
        assert_eq!(all(&file), b"new and longer");
        file.resize(3);
        file.sync();
        file.lose_power(Kept::Nothing, &mut random);
        assert_eq!(all(&file), b"new");
    }

    #[test]
    fn parts_are_kept_whole_or_not_at_all() {
        for (bytes, seed) in [(PAGE_BYTES, 1), (SECTOR_BYTES, 2)] {
            let mut file = written(&[1; 64 * PAGE_BYTES]);
            file.sync();
            file.write(0, &[2; 64 * PAGE_BYTES]);
            file.lose_power(Kept::Parts { bytes, probability: 0.5 }, &mut StdRng::seed_from_u64(seed));
            let found = all(&file);
            assert!(found.chunks(bytes).all(|part| part.iter().all(|byte| *byte == part[0])));
            assert!(found.contains(&1) && found.contains(&2));
            let mixed = found.chunks(PAGE_BYTES).any(|page| page.contains(&1) && page.contains(&2));
            assert_eq!(mixed, bytes == SECTOR_BYTES);
        }
    }

    #[test]
    fn a_write_through_is_durable_alone() {
        let mut file = written(&[1; 2 * PAGE_BYTES]);
        file.sync();
        file.write(0, b"a");
        file.write(PAGE_BYTES as u64, b"b");
        file.sync_written(PAGE_BYTES as u64, 1);
        file.lose_power(Kept::Nothing, &mut StdRng::seed_from_u64(1));
        assert_eq!((file.read(0, 1), file.read(PAGE_BYTES as u64, 1)), (vec![1], b"b".to_vec()));
    }

    #[test]
    fn a_failed_sync_forgets_what_was_dirty() {
        let mut file = written(b"old");
        file.sync();
        file.write(0, b"new");
        file.fail_sync();
        file.sync();
        assert_eq!(all(&file), b"new", "who reads it cannot tell");
        file.lose_power(Kept::Everything, &mut StdRng::seed_from_u64(1));
        assert_eq!(all(&file), b"old");
    }
}
