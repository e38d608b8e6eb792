//! bbolt's file format, version 2, as little-endian machines write it: one B+ tree per bucket, and
//! one that lists the buckets. A node starts at a page and may span several.
//!
//! The bbolt crates work on mapped files, so they can neither stream a database nor safely read a
//! damaged one.

use std::io::{self, Read, Seek, SeekFrom};

use bytes::{Buf, BufMut, Bytes};

/// The bytes at offset [`HEADER_BYTES`] of every file.
pub(super) const MAGIC: [u8; 4] = 0xed0c_daed_u32.to_le_bytes();
/// Size of the header of a node or bucket, and of the descriptor of each element in a node.
pub(super) const HEADER_BYTES: usize = 16;
const VERSION: u32 = 2;
const PAGE_BYTES: usize = 4096;
/// Size of the fields of a meta page, without their checksum.
const META_BYTES: usize = 56;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREE_LIST: u16 = 16;
/// The page after the two meta pages and the free list.
const FIRST_PAGE: u64 = 3;
/// Size at which a leaf ends. Padding then wastes about 3 %. bbolt splits the leaves that it changes.
const LEAF_BYTES: usize = 62 * 1024;
const BRANCH_CHILDREN_MAX: usize = 120;
/// Limits for reading. bbolt keeps up to four rows of any size in one node.
const NODE_BYTES_MAX: u64 = 256 << 20;
const DEPTH_MAX: usize = 32;

/// The rows of a bucket, in key order.
pub(super) trait Rows {
    /// Returns the key of a row and the size of its value, or `None` after the last row.
    fn describe(&self, index: usize) -> Option<(Vec<u8>, usize)>;
    fn append_value(&mut self, index: usize, out: &mut Vec<u8>) -> io::Result<()>;
}

impl Rows for Vec<(Vec<u8>, Vec<u8>)> {
    fn describe(&self, index: usize) -> Option<(Vec<u8>, usize)> {
        self.get(index).map(|(key, value)| (key.clone(), value.len()))
    }

    fn append_value(&mut self, index: usize, out: &mut Vec<u8>) -> io::Result<()> {
        out.extend_from_slice(&self[index].1);
        Ok(())
    }
}

/// Receives consecutive parts of a file, each with the number of bytes that follow it.
pub(super) type Sink<'a> = dyn FnMut(&[u8], u64) -> io::Result<()> + 'a;

/// Writes a database of `buckets`, which must be ordered by name.
pub(super) fn write(buckets: &mut [(&str, &mut dyn Rows)], sink: &mut Sink<'_>) -> io::Result<()> {
    // The first pages name the last one, so a pass without values comes first.
    let mut writer = Writer { next_page: FIRST_PAGE, end_page: 0, sink: None, buffer: Vec::new() };
    let root = writer.buckets(buckets)?;
    let end_page = writer.next_page;
    let mut writer = Writer { next_page: 0, end_page, sink: Some(sink), buffer: Vec::new() };
    for transaction in 0..2 {
        writer.node(META, 0, META_BYTES + 8, |out| {
            out.put_slice(&MAGIC);
            [VERSION, narrow(PAGE_BYTES)?, 0].into_iter().for_each(|it| out.put_u32_le(it));
            let fields = [root, 0, FIRST_PAGE - 1, end_page, transaction];
            fields.into_iter().for_each(|it| out.put_u64_le(it));
            out.put_u64_le(fnv1a(&out[HEADER_BYTES..]));
            Ok(())
        })?;
    }
    writer.node(FREE_LIST, 0, 0, |_| Ok(()))?;
    writer.buckets(buckets).map(drop)
}

struct Writer<'a, 'b> {
    next_page: u64,
    end_page: u64,
    /// `None` while the pages are only counted.
    sink: Option<&'a mut Sink<'b>>,
    buffer: Vec<u8>,
}

impl Writer<'_, '_> {
    /// Writes all trees. Like the following methods, returns the page of the last node.
    fn buckets(&mut self, buckets: &mut [(&str, &mut dyn Rows)]) -> io::Result<u64> {
        let mut headers = Vec::new();
        for (name, rows) in buckets {
            let header = [self.tree(*rows, false)?.to_le_bytes(), [0; 8]].concat();
            headers.push((name.as_bytes().to_vec(), header));
        }
        self.tree(&mut headers, true)
    }

    fn tree(&mut self, rows: &mut dyn Rows, are_buckets: bool) -> io::Result<u64> {
        let (mut level, mut first) = (Vec::new(), 0);
        while level.is_empty() || rows.describe(first).is_some() {
            let (mut leaf, mut bytes) = (Vec::new(), 0);
            while bytes < LEAF_BYTES
                && let Some((key, value_bytes)) = rows.describe(first + leaf.len())
            {
                bytes += HEADER_BYTES + key.len() + value_bytes;
                leaf.push((key, value_bytes));
            }
            let page = self.node(LEAF, leaf.len(), bytes, |out| {
                let mut end = HEADER_BYTES * (1 + leaf.len());
                for (key, value_bytes) in &leaf {
                    for field in [are_buckets.into(), end - out.len(), key.len(), *value_bytes] {
                        out.put_u32_le(narrow(field)?);
                    }
                    end += key.len() + value_bytes;
                }
                (first..).zip(&leaf).try_for_each(|(index, (key, _))| {
                    out.put_slice(key);
                    rows.append_value(index, out)
                })
            })?;
            first += leaf.len();
            level.push((leaf.into_iter().next().unwrap_or_default().0, page));
        }
        while level.len() > 1 {
            // Split evenly, because bbolt requires two children per branch.
            let count = level.len().div_ceil(BRANCH_CHILDREN_MAX);
            let groups =
                (0..count).map(|i| &level[i * level.len() / count..(i + 1) * level.len() / count]);
            let parents = groups.map(|group| Ok((group[0].0.clone(), self.branch(group)?)));
            level = parents.collect::<io::Result<_>>()?;
        }
        Ok(level[0].1)
    }

    fn branch(&mut self, children: &[(Vec<u8>, u64)]) -> io::Result<u64> {
        let bytes = children.iter().map(|(key, _)| HEADER_BYTES + key.len()).sum();
        self.node(BRANCH, children.len(), bytes, |out| {
            let mut end = HEADER_BYTES * (1 + children.len());
            for (key, page) in children {
                out.put_u32_le(narrow(end - out.len())?);
                out.put_u32_le(narrow(key.len())?);
                out.put_u64_le(*page);
                end += key.len();
            }
            children.iter().for_each(|(key, _)| out.put_slice(key));
            Ok(())
        })
    }

    /// Writes a node of `count` elements, for which `fill` appends `bytes` to the header.
    fn node(
        &mut self,
        kind: u16,
        count: usize,
        bytes: usize,
        fill: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<u64> {
        let (page, pages) = (self.next_page, (HEADER_BYTES + bytes).div_ceil(PAGE_BYTES));
        self.next_page += pages as u64;
        let (Some(sink), out) = (&mut self.sink, &mut self.buffer) else { return Ok(page) };
        out.clear();
        out.put_u64_le(page);
        out.put_u16_le(kind);
        out.put_u16_le(narrow(count)?);
        out.put_u32_le(narrow(pages - 1)?);
        fill(out)?;
        if out.len() != HEADER_BYTES + bytes {
            return Err(io::Error::other("a value differs from its announced size"));
        }
        out.resize(pages * PAGE_BYTES, 0);
        sink(out, (self.end_page - self.next_page) * PAGE_BYTES as u64).map(|()| page)
    }
}

fn narrow<T: TryFrom<usize>>(size: usize) -> io::Result<T> {
    T::try_from(size).map_err(|_| io::Error::other(format!("size {size} is too large for bbolt")))
}

/// The 64-bit FNV-1a hash.
fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Returns the error for a file that is not a valid snapshot.
pub(super) fn corrupt(reason: impl std::fmt::Display) -> io::Error {
    let text = format!("the etcd snapshot is truncated or corrupt: {reason}. Save a new one");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

type Visitor<'a> = dyn FnMut(Bytes, Bytes) -> io::Result<()> + 'a;

/// Reads an untrusted database, in time proportional to its size.
pub(super) struct Reader<R> {
    input: R,
    file_bytes: u64,
    page_bytes: u64,
    root: u64,
    /// Bytes that the current scan may still read. A valid tree refers to each page once.
    budget_bytes: u64,
}

impl<R: Read + Seek> Reader<R> {
    pub(super) fn open(input: R, file_bytes: u64) -> io::Result<Self> {
        let page_bytes = PAGE_BYTES as u64;
        let mut this = Self { input, file_bytes, page_bytes, root: 0, budget_bytes: file_bytes };
        let mut newest = None;
        for page in 0..2 {
            let meta = this.read(page, (HEADER_BYTES + META_BYTES + 8) as u64)?;
            let (mut fields, mut checksum) = meta[HEADER_BYTES..].split_at(META_BYTES);
            let is_intact = checksum.get_u64_le() == fnv1a(fields) && fields.starts_with(&MAGIC);
            let [_, version, page_bytes, _] = [(); 4].map(|()| fields.get_u32_le());
            // As in bbolt, a torn meta page leaves the previous transaction.
            if is_intact && version == VERSION && page_bytes >= 512 {
                let [root, _, _, _, transaction] = [(); 5].map(|()| fields.get_u64_le());
                (this.page_bytes, newest) =
                    (page_bytes.into(), newest.max(Some((transaction, root))));
            }
        }
        this.root = newest.ok_or_else(|| corrupt("both meta pages are invalid"))?.1;
        Ok(this)
    }

    /// Visits the rows of a bucket in descending order. Returns whether the bucket exists.
    pub(super) fn scan(&mut self, bucket: &str, visit: &mut Visitor<'_>) -> io::Result<bool> {
        self.budget_bytes = 2 * self.file_bytes;
        let (root, mut found) = (self.node(self.root)?, None);
        self.walk(&root, 0, &mut |name, value| {
            if name == bucket {
                found = Some(value);
            }
            Ok(())
        })?;
        let Some(value) = found else { return Ok(false) };
        let node = match slice(&value, 0, HEADER_BYTES)?.get_u64_le() {
            // A small bucket lies within its parent.
            0 => value.slice(HEADER_BYTES..),
            page => self.node(page)?,
        };
        self.walk(&node, 0, visit).map(|()| true)
    }

    fn walk(&mut self, node: &Bytes, depth: usize, visit: &mut Visitor<'_>) -> io::Result<()> {
        let mut header = slice(node, 8, 4)?;
        let (kind, count) = (header.get_u16_le(), usize::from(header.get_u16_le()));
        if depth > DEPTH_MAX || ![BRANCH, LEAF].contains(&kind) {
            return Err(corrupt("a tree has an invalid page"));
        }
        // Each row must end before the next begins.
        let mut unvisited = node.clone();
        for offset in (1..=count).rev().map(|index| index * HEADER_BYTES) {
            let mut element = slice(node, offset, HEADER_BYTES)?;
            if kind == BRANCH {
                let child = self.node(element.slice(8..).get_u64_le())?;
                self.walk(&child, depth + 1, visit)?;
                continue;
            }
            let [_, start, key_bytes, value_bytes] =
                [(); 4].map(|()| element.get_u32_le() as usize);
            let mut row = slice(&unvisited, offset + start, key_bytes + value_bytes)?;
            unvisited.truncate(offset + start);
            visit(row.split_to(key_bytes), row)?;
        }
        Ok(())
    }

    fn node(&mut self, page: u64) -> io::Result<Bytes> {
        let overflow = self.read(page, HEADER_BYTES as u64)?.slice(12..).get_u32_le();
        self.read(page, (u64::from(overflow) + 1) * self.page_bytes)
    }

    fn read(&mut self, page: u64, bytes: u64) -> io::Result<Bytes> {
        let offset = page.saturating_mul(self.page_bytes);
        if bytes > self.file_bytes.saturating_sub(offset).min(self.budget_bytes).min(NODE_BYTES_MAX)
        {
            return Err(corrupt(format_args!("page {page} is out of bounds")));
        }
        self.budget_bytes -= bytes;
        let mut data = vec![0; usize::try_from(bytes).map_err(corrupt)?];
        self.input.seek(SeekFrom::Start(offset))?;
        self.input.read_exact(&mut data).map(|()| data.into())
    }
}

fn slice(data: &Bytes, start: usize, bytes: usize) -> io::Result<Bytes> {
    let part = data.get(start..start + bytes).map(|part| data.slice_ref(part));
    part.ok_or_else(|| corrupt("a row lies outside its page"))
}
