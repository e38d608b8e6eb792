//! File contents, tracked both as visible to readers and as durable on disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::StdRng;

/// The unit of kernel writeback.
pub const PAGE_BYTES: usize = 4096;
/// The unit of atomic disk writes.
pub const SECTOR_BYTES: usize = 512;

type Page = [u8; PAGE_BYTES];

/// A sparse, copy-on-write byte array. Unwritten pages read as zeros and use no memory. Identical
/// pages are shared between images.
#[derive(Clone, Debug, Default)]
struct PagedBytes {
    len: u64,
    pages: Vec<Option<Arc<Page>>>,
}

impl PagedBytes {
    /// Truncates to `len`, or extends with zeros.
    fn resize(&mut self, len: u64) {
        self.pages.resize(page_of(len.next_multiple_of(PAGE_BYTES as u64)), None);
        let tail = offset_in_page(len);
        if len < self.len
            && tail > 0
            && let Some(Some(last)) = self.pages.last_mut()
        {
            Arc::make_mut(last)[tail..].fill(0);
        }
        self.len = len;
    }
}

/// The unsynced file data that survives a power loss.
#[derive(Clone, Copy, Debug)]
pub(super) enum DataSurvival {
    /// No unsynced data survives.
    Nothing,
    /// All unsynced data survives.
    Everything,
    /// Each block of `bytes` bytes survives with `probability`. The file has either its old or its
    /// new length.
    Blocks { bytes: usize, probability: f64 },
}

/// The current and durable images of a file, and the dirty pages that have not been synced yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    current: PagedBytes,
    durable: PagedBytes,
    dirty: BTreeSet<usize>,
}

impl Contents {
    pub(super) fn len(&self) -> u64 {
        self.current.len
    }

    /// Returns the number of bytes allocated on disk, including unsynced pages.
    pub(super) fn allocated_bytes(&self) -> u64 {
        (self.current.pages.iter().flatten().count() * PAGE_BYTES) as u64
    }

    /// Reads up to `len` bytes at `offset`, stopping at the end of the file.
    pub(super) fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let end = offset.saturating_add(len as u64).min(self.current.len);
        let mut bytes =
            Vec::with_capacity(usize::try_from(end.saturating_sub(offset)).unwrap_or(0));
        let mut position = offset;
        while position < end {
            let (begin, chunk_len) = page_span(position, end);
            match self.current.pages.get(page_of(position)) {
                Some(Some(page)) => bytes.extend_from_slice(&page[begin..begin + chunk_len]),
                _ => bytes.resize(bytes.len() + chunk_len, 0),
            }
            position += chunk_len as u64;
        }
        bytes
    }

    /// Writes `bytes` at `offset`. Returns whether this allocated new space, which also changes the
    /// file's metadata.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> bool {
        let end = offset + bytes.len() as u64;
        let mut allocated = end > self.current.len;
        if allocated {
            self.current.resize(end);
        }
        let (mut position, mut rest) = (offset, bytes);
        while position < end {
            let (begin, len) = page_span(position, end);
            let (chunk, after) = rest.split_at(len);
            let page = &mut self.current.pages[page_of(position)];
            allocated |= page.is_none();
            Arc::make_mut(page.get_or_insert_with(|| Arc::new([0; PAGE_BYTES])))
                [begin..begin + len]
                .copy_from_slice(chunk);
            self.dirty.insert(page_of(position));
            (position, rest) = (position + len as u64, after);
        }
        allocated
    }

    /// Zeroes a range without extending the file.
    pub(super) fn zero_range(&mut self, offset: u64, len: u64) {
        let end = offset.saturating_add(len).min(self.current.len);
        let mut position = offset;
        while position < end {
            let (begin, chunk_len) = page_span(position, end);
            let page = &mut self.current.pages[page_of(position)];
            if chunk_len == PAGE_BYTES {
                *page = None;
            } else if let Some(page) = page {
                Arc::make_mut(page)[begin..begin + chunk_len].fill(0);
            }
            self.dirty.insert(page_of(position));
            position += chunk_len as u64;
        }
    }

    pub(super) fn resize(&mut self, len: u64) {
        // Truncated data must not reappear if the file grows again.
        let truncated = page_of(len)..self.current.pages.len();
        self.dirty.extend(truncated);
        self.current.resize(len);
    }

    /// Simulates an fsync by making all dirty pages durable.
    pub(super) fn sync(&mut self) {
        self.durable.resize(self.current.len);
        for page_index in std::mem::take(&mut self.dirty) {
            copy_page(&self.current, &mut self.durable, page_index);
        }
    }

    /// Makes a written range durable, as a write with `O_DSYNC` does.
    pub(super) fn sync_range(&mut self, offset: u64, len: usize) {
        let end = offset + len as u64;
        if end > self.durable.len {
            self.durable.resize(end);
        }
        for page_index in page_of(offset)..page_of(end.next_multiple_of(PAGE_BYTES as u64)) {
            self.dirty.remove(&page_index);
            copy_page(&self.current, &mut self.durable, page_index);
        }
    }

    /// Simulates a failed fsync. Linux marks the pages clean anyway, so no later fsync writes them.
    pub(super) fn fail_sync(&mut self) {
        self.dirty.clear();
    }

    /// Simulates a power loss. Afterwards both images hold the data that survived on disk.
    pub(super) fn lose_power(&mut self, survival: DataSurvival, random: &mut StdRng) {
        let dirty = std::mem::take(&mut self.dirty);
        let len = match survival {
            DataSurvival::Nothing => self.durable.len,
            DataSurvival::Everything => self.current.len,
            DataSurvival::Blocks { .. } if random.random() => self.current.len,
            DataSurvival::Blocks { .. } => self.durable.len,
        };
        self.durable.resize(len);
        for page_index in dirty {
            match survival {
                DataSurvival::Nothing => {}
                DataSurvival::Everything => copy_page(&self.current, &mut self.durable, page_index),
                DataSurvival::Blocks { bytes, probability } => {
                    for part in 0..PAGE_BYTES / bytes {
                        if random.random_bool(probability) {
                            copy_part(
                                &self.current,
                                &mut self.durable,
                                page_index,
                                part * bytes..(part + 1) * bytes,
                            );
                        }
                    }
                }
            }
        }
        // Force `resize` to zero the last page beyond `len`.
        self.durable.len = u64::MAX;
        self.durable.resize(len);
        self.current = self.durable.clone();
    }
}

fn copy_page(from: &PagedBytes, to: &mut PagedBytes, page_index: usize) {
    if let Some(page) = to.pages.get_mut(page_index) {
        *page = from.pages.get(page_index).cloned().flatten();
    }
}

fn copy_part(
    from: &PagedBytes,
    to: &mut PagedBytes,
    page_index: usize,
    part: std::ops::Range<usize>,
) {
    let Some(page) = to.pages.get_mut(page_index) else {
        return;
    };
    let page = Arc::make_mut(page.get_or_insert_with(|| Arc::new([0; PAGE_BYTES])));
    match from.pages.get(page_index) {
        Some(Some(new)) => page[part.clone()].copy_from_slice(&new[part]),
        _ => page[part].fill(0),
    }
}

/// Returns the index of the page that contains `offset`.
fn page_of(offset: u64) -> usize {
    usize::try_from(offset / PAGE_BYTES as u64).unwrap_or(usize::MAX)
}

fn offset_in_page(offset: u64) -> usize {
    usize::try_from(offset % PAGE_BYTES as u64).unwrap_or(0)
}

/// Returns the offset of `position` within its page, and the number of bytes from there to `end` or
/// the page boundary, whichever comes first.
fn page_span(position: u64, end: u64) -> (usize, usize) {
    let begin = offset_in_page(position);
    (begin, usize::try_from(end - position).unwrap_or(usize::MAX).min(PAGE_BYTES - begin))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn file_with(bytes: &[u8]) -> Contents {
        let mut file = Contents::default();
        file.write(0, bytes);
        file
    }

    fn read_all(file: &Contents) -> Vec<u8> {
        file.read(0, usize::MAX >> 1)
    }

    #[test]
    fn reads_written_data_and_zeros_in_holes() {
        let mut file = file_with(b"abc");
        assert!(file.write(5000, b"de"), "extending the file must allocate");
        assert!(!file.write(4998, b"x"), "the page is already allocated");
        assert_eq!(file.len(), 5002);
        assert_eq!(file.read(0, 4), b"abc\0");
        assert_eq!(file.read(4997, 100), b"\0x\0de");
        assert_eq!(file.read(6000, 5), b"");
        file.resize(2);
        file.resize(4);
        assert_eq!(read_all(&file), b"ab\0\0");
        file.write(0, b"abcd");
        file.zero_range(1, 2);
        assert_eq!(read_all(&file), b"a\0\0d");
    }

    #[test]
    fn only_synced_data_is_guaranteed_to_survive() {
        let mut random = StdRng::seed_from_u64(1);
        let mut file = file_with(b"old");
        file.sync();
        file.write(0, b"new and longer");
        file.lose_power(DataSurvival::Nothing, &mut random);
        assert_eq!(read_all(&file), b"old");
        file.write(0, b"new and longer");
        file.lose_power(DataSurvival::Everything, &mut random);
        assert_eq!(read_all(&file), b"new and longer");
        file.resize(3);
        file.lose_power(DataSurvival::Nothing, &mut random);
        assert_eq!(read_all(&file), b"new and longer");
        file.resize(3);
        file.sync();
        file.lose_power(DataSurvival::Nothing, &mut random);
        assert_eq!(read_all(&file), b"new");
    }

    #[test]
    fn pages_and_sectors_survive_atomically() {
        for (bytes, seed) in [(PAGE_BYTES, 1), (SECTOR_BYTES, 2)] {
            let mut file = file_with(&[1; 64 * PAGE_BYTES]);
            file.sync();
            file.write(0, &[2; 64 * PAGE_BYTES]);
            file.lose_power(
                DataSurvival::Blocks { bytes, probability: 0.5 },
                &mut StdRng::seed_from_u64(seed),
            );
            let data = read_all(&file);
            assert!(data.chunks(bytes).all(|part| part.iter().all(|byte| *byte == part[0])));
            assert!(data.contains(&1) && data.contains(&2));
            let mixed = data.chunks(PAGE_BYTES).any(|page| page.contains(&1) && page.contains(&2));
            assert_eq!(mixed, bytes == SECTOR_BYTES);
        }
    }

    #[test]
    fn dsync_write_persists_only_its_own_page() {
        let mut file = file_with(&[1; 2 * PAGE_BYTES]);
        file.sync();
        file.write(0, b"a");
        file.write(PAGE_BYTES as u64, b"b");
        file.sync_range(PAGE_BYTES as u64, 1);
        file.lose_power(DataSurvival::Nothing, &mut StdRng::seed_from_u64(1));
        assert_eq!((file.read(0, 1), file.read(PAGE_BYTES as u64, 1)), (vec![1], b"b".to_vec()));
    }

    #[test]
    fn failed_sync_marks_dirty_pages_clean() {
        let mut file = file_with(b"old");
        file.sync();
        file.write(0, b"new");
        file.fail_sync();
        file.sync();
        assert_eq!(read_all(&file), b"new", "readers must still see the unsynced data");
        file.lose_power(DataSurvival::Everything, &mut StdRng::seed_from_u64(1));
        assert_eq!(read_all(&file), b"old");
    }
}
