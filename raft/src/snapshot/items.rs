//! A state as a stream of items: what a snapshot, a journal and a base have in common.
//!
//! Layout: 8 bytes that say which of them it is, then [`frames`], each with an item. The first is [`ItemV1::Meta`],
//! which only a base lacks, the last [`ItemV1::End`] with the number of items and a checksum over all of them, so that a stream that stops early, or
//! lacks or repeats a frame, is refused.
//!
//! Items of a whole state come in the order of their [`Position`]s, in a journal within each kind.

use std::cmp::Ordering;
use std::io::{self, Read, Write};
use std::num::NonZeroU64;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::command::reply::Reply;
use crate::consensus::ids::LogIdV1;
use crate::consensus::memberships::StoredMembershipV2;
use crate::snapshot::frames;
use crate::state::ages::AgeList;
use crate::state::answers::{Answer, Remembered};
use crate::state::contents::State;
use crate::state::record::Record;

/// Ages that one item carries at most.
const AGES_PER_ITEM: usize = 64 * 1024;

/// What is true of the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MetaV2 {
    pub(crate) last_applied: Option<LogIdV1>,
    pub(crate) membership: StoredMembershipV2,
    pub(crate) clock_ms: u64,
    pub(crate) keys: u64,
    pub(crate) names: u64,
    pub(crate) answers: u64,
    pub(crate) data_bytes: u64,
    pub(crate) hash: u64,
}

impl From<&State> for MetaV2 {
    fn from(state: &State) -> Self {
        Self {
            last_applied: state.last_applied.map(Into::into),
            membership: (&*state.membership).into(),
            clock_ms: state.clock_ms,
            keys: state.keys.len() as u64,
            names: state.ages.len() as u64,
            answers: state.answers.len() as u64,
            data_bytes: state.data_bytes,
            hash: state.hash,
        }
    }
}

/// An answer that is remembered under an idempotency key.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnswerV1 {
    fingerprint: u128,
    revision: u64,
    expires_at_ms: u64,
    reply: Reply,
}

impl From<&Remembered> for AnswerV1 {
    fn from(answer: &Remembered) -> Self {
        let Remembered { fingerprint, revision, expires_at_ms, reply } = answer.clone();
        Self { fingerprint, revision, expires_at_ms, reply }
    }
}

impl From<AnswerV1> for Remembered {
    fn from(answer: AnswerV1) -> Self {
        let AnswerV1 { fingerprint, revision, expires_at_ms, reply } = answer;
        Self { fingerprint, revision, expires_at_ms, reply }
    }
}

/// One part of a state, or of what became of it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ItemV1<'a> {
    /// The first item. In a backup its membership is empty, so backups do not depend on the layout of a member.
    Meta(MetaV2),
    /// What a key has.
    Key {
        key: &'a str,
        revision: u64,
        created_revision: u64,
        expires_at_ms: Option<NonZeroU64>,
        content_type: &'a str,
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// A part of a list of ages. It follows what there is of the list that was created at the same revision, and
    /// replaces any other list of the name.
    Ages {
        name: &'a str,
        revision: u64,
        created_revision: u64,
        #[serde(with = "serde_bytes")]
        ages: &'a [u8],
    },
    /// What was answered under an idempotency key.
    Answer { key: &'a str, answer: AnswerV1 },
    /// The last item.
    End { items: u64, checksum: u32 },
    /// Only in journals: there is no such key any more.
    KeyRemoved { key: &'a str },
    /// Only in journals: there is no such list any more.
    AgesRemoved { name: &'a str },
    /// Only in journals: nothing is remembered under this key any more.
    AnswerRemoved { key: &'a str },
}

/// What an item is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum KindV1 {
    Key,
    Ages,
    Answer,
}

/// Where an item is in the order of a whole state.
pub(crate) type Position<'a> = (KindV1, &'a str);

/// Before every item: no key is empty.
pub(crate) const START: Position<'static> = (KindV1::Key, "");

impl<'a> ItemV1<'a> {
    /// The first item of a stream about `state`.
    pub(crate) fn first(state: &State) -> Self {
        Self::Meta(state.into())
    }

    /// `None` for the first and the last item.
    pub(crate) fn position(&self) -> Option<Position<'a>> {
        match *self {
            Self::Key { key, .. } | Self::KeyRemoved { key } => Some((KindV1::Key, key)),
            Self::Ages { name, .. } | Self::AgesRemoved { name } => Some((KindV1::Ages, name)),
            Self::Answer { key, .. } | Self::AnswerRemoved { key } => Some((KindV1::Answer, key)),
            Self::Meta(_) | Self::End { .. } => None,
        }
    }
}

/// Takes items, one after the other.
pub(crate) trait Items {
    fn put(&mut self, item: &ItemV1<'_>) -> io::Result<()>;
}

/// What a state has under one key or name.
pub(crate) enum Part<'a> {
    Key(&'a str, &'a Record),
    Ages(&'a str, &'a AgeList),
    Answer(&'a Answer),
}

/// The parts of `state` from the position `from` on, in their order.
pub(crate) fn parts<'a>(state: &'a State, from: Position<'_>) -> impl Iterator<Item = Part<'a>> {
    // Where to begin in the map of `kind`; an empty range when it lies before.
    let range = |kind| match from.0.cmp(&kind) {
        Ordering::Less => (Bound::Included(""), Bound::Unbounded),
        Ordering::Equal => (Bound::Included(from.1), Bound::Unbounded),
        Ordering::Greater => (Bound::Included(""), Bound::Excluded("")),
    };
    let keys = state.keys.range::<_, str>(range(KindV1::Key));
    let ages = state.ages.range::<_, str>(range(KindV1::Ages));
    let answers = state.answers.range(range(KindV1::Answer));
    let keys = keys.map(|(key, record)| Part::Key(key, record));
    let ages = ages.map(|(name, list)| Part::Ages(name, list));
    keys.chain(ages).chain(answers.map(Part::Answer))
}

impl<'a> Part<'a> {
    pub(crate) fn position(&self) -> Position<'a> {
        match *self {
            Self::Key(key, _) => (KindV1::Key, key),
            Self::Ages(name, _) => (KindV1::Ages, name),
            Self::Answer(answer) => (KindV1::Answer, answer.key()),
        }
    }

    /// Puts all of it to `items`.
    ///
    /// # Errors
    /// Those of `items`.
    pub(crate) fn put(&self, items: &mut impl Items) -> io::Result<()> {
        match *self {
            Self::Key(key, record) => items.put(&ItemV1::Key {
                key,
                revision: record.revision,
                created_revision: record.created_revision,
                expires_at_ms: record.expires_at_ms,
                content_type: &record.content_type,
                value: record.value(),
            }),
            Self::Ages(name, list) => put_ages(name, list, 0, items),
            Self::Answer(answer) => {
                let remembered = answer.remembered()?;
                items.put(&ItemV1::Answer { key: answer.key(), answer: (&remembered).into() })
            }
        }
    }
}

/// Puts the ages of a list from position `start` on.
///
/// # Errors
/// Those of `items`.
pub(crate) fn put_ages(name: &str, list: &AgeList, start: usize, items: &mut impl Items) -> io::Result<()> {
    let (revision, created_revision) = (list.revision(), list.created_revision());
    let mut ages = list.iter_from(start);
    loop {
        let part: Vec<u8> = ages.by_ref().take(AGES_PER_ITEM).collect();
        if part.is_empty() {
            return Ok(());
        }
        items.put(&ItemV1::Ages { name, revision, created_revision, ages: &part })?;
    }
}

/// Which stream it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    /// To another node.
    Snapshot,
    /// A file of what changed.
    Journal,
    /// A part of a state.
    Base,
    /// A whole state in a file that another version may read.
    Backup,
}

impl Stream {
    fn magic(self) -> &'static [u8; 8] {
        match self {
            Self::Snapshot => b"HEARTHS\x02",
            Self::Journal => b"HEARTHJ\x03",
            Self::Base => b"HEARTHB\x01",
            Self::Backup => b"HEARTHK\x01",
        }
    }
}

/// Writes a stream.
pub(crate) struct ItemWriter<W> {
    out: W,
    items: u64,
    checksum: crc32fast::Hasher,
}

impl<W: Write> ItemWriter<W> {
    /// Begins a stream.
    pub(crate) fn begin(mut out: W, stream: Stream) -> io::Result<Self> {
        out.write_all(stream.magic())?;
        Ok(Self { out, items: 0, checksum: crc32fast::Hasher::new() })
    }

    /// What it is written to.
    pub(crate) fn out(&self) -> &W {
        &self.out
    }

    /// Ends the stream. What it was written to is not flushed.
    pub(crate) fn end(mut self) -> io::Result<W> {
        let (items, checksum) = (self.items, self.checksum.clone().finalize());
        self.put(&ItemV1::End { items, checksum })?;
        Ok(self.out)
    }
}

impl<W: Write> Items for ItemWriter<W> {
    fn put(&mut self, item: &ItemV1<'_>) -> io::Result<()> {
        let body = codec::encode_v2("item", item)?;
        frames::write(&mut self.out, &[&body])?;
        self.items += 1;
        self.checksum.update(&body);
        Ok(())
    }
}

/// Reads a stream.
pub(crate) struct ItemReader<R> {
    input: R,
    offset: u64,
    items: u64,
    checksum: crc32fast::Hasher,
    body: Vec<u8>,
}

impl<R: Read> ItemReader<R> {
    /// Reads the beginning of a stream.
    ///
    /// # Errors
    /// As [`ItemReader::next`].
    pub(crate) fn begin(mut input: R, stream: Stream) -> io::Result<Self> {
        let mut magic = [0; 8];
        input.read_exact(&mut magic).map_err(|error| frames::cut(0, error))?;
        if &magic != stream.magic() {
            return Err(frames::damaged(
                0,
                "it does not begin like one, or another version of Hearth wrote it",
            ));
        }
        let (offset, checksum) = (magic.len() as u64, crc32fast::Hasher::new());
        Ok(Self { input, offset, items: 0, checksum, body: Vec::new() })
    }

    /// What is true of the whole: the first item of a snapshot and of a journal.
    ///
    /// # Errors
    /// As [`ItemReader::next`].
    pub(crate) fn meta(&mut self) -> io::Result<MetaV2> {
        let at = self.offset;
        match self.read()? {
            ItemV1::Meta(meta) => Ok(meta),
            _ => Err(frames::damaged(at, "an item at the wrong place")),
        }
    }

    /// The next item; `None` at the end of a stream that is whole, and not to be called any more then.
    ///
    /// # Errors
    /// `InvalidData` naming the offset when the stream is damaged or incomplete; those of the input.
    pub(crate) fn next(&mut self) -> io::Result<Option<ItemV1<'_>>> {
        let (at, items, checksum) = (self.offset, self.items, self.checksum.clone().finalize());
        match self.read()? {
            ItemV1::End { items: written, checksum: of_written } => {
                match (written, of_written) == (items, checksum) {
                    true => Ok(None),
                    false => {
                        let reason = format!("{items} items where {written} were written, or altered ones");
                        Err(frames::damaged(at, reason))
                    }
                }
            }
            ItemV1::Meta(_) => Err(frames::damaged(at, "an item at the wrong place")),
            item => Ok(Some(item)),
        }
    }

    fn read(&mut self) -> io::Result<ItemV1<'_>> {
        let at = self.offset;
        frames::read(&mut self.input, at, &mut self.body)?;
        self.offset += frames::bytes(&self.body);
        self.items += 1;
        self.checksum.update(&self.body);
        codec::decode_v2("item", &self.body).map_err(|error| frames::damaged(at, error))
    }
}
