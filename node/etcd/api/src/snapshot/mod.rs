//! etcd's snapshot files: a bbolt database with the buckets of etcd 3.5, and its SHA-256 digest.
//!
//! The bucket `key` has a row for each change, named by its revision and its position within that
//! revision. Only the current keys are read or written, so a written snapshot is fully compacted.

mod bolt;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::proto::{Accounts, KeyValue, SnapshotResponse};
use crate::snapshot::bolt::{Rows, corrupt};

/// Maximum size of a piece of a written file.
const PIECE_BYTES: usize = 256 * 1024;
/// The tag of [`KeyValue::value`].
const VALUE_TAG: u32 = 5;
const COMPACTION_KEYS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];

/// The contents of a snapshot, other than its keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotState {
    /// The store's revision.
    pub revision: i64,
    /// The TTL with which each lease was granted, in seconds, by unsigned ID.
    pub leases: BTreeMap<u64, i64>,
    /// The users and roles.
    pub accounts: Accounts,
}

/// The keys to write, ordered by `mod_revision`.
pub trait SnapshotKeys {
    /// Returns a pair without its value, and the size of that value, or `None` after the last pair.
    /// Version 0 marks a deletion, and an empty key a revision without changes.
    fn describe(&self, index: usize) -> Option<(KeyValue, usize)>;

    /// Appends the value of a pair to `out`.
    ///
    /// # Errors
    /// Any error ends the snapshot without a digest.
    fn append_value(&mut self, index: usize, out: &mut Vec<u8>) -> io::Result<()>;
}

#[derive(Message)]
struct LeaseRow {
    #[prost(uint64, tag = 1)]
    id: u64,
    #[prost(int64, tag = 2)]
    ttl_s: i64,
}

struct KeyRows<'a>(&'a mut dyn SnapshotKeys);

impl Rows for KeyRows<'_> {
    fn describe(&self, index: usize) -> Option<(Vec<u8>, usize)> {
        let (pair, bytes) = self.0.describe(index)?;
        // Positions only have to ascend within a revision.
        let mut name = row_name(pair.mod_revision, index as u64);
        name.extend((pair.version == 0 && !pair.key.is_empty()).then_some(b't'));
        Some((name, pair.encoded_len() + 1 + prost::length_delimiter_len(bytes) + bytes))
    }

    fn append_value(&mut self, index: usize, out: &mut Vec<u8>) -> io::Result<()> {
        let (pair, bytes) = self.0.describe(index).unwrap_or_default();
        pair.encode(out)?;
        encode_key(VALUE_TAG, WireType::LengthDelimited, out);
        encode_varint(bytes as u64, out);
        self.0.append_value(index, out)
    }
}

fn row_name(revision: i64, position: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &position.to_be_bytes()].concat()
}

fn row(key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> (Vec<u8>, Vec<u8>) {
    (key.as_ref().to_vec(), value.into())
}

/// Passes the pieces of a snapshot file to `send`. Holds one piece and one value in memory.
///
/// # Errors
/// Returns the first error of `keys` or `send`.
pub fn write(
    state: &SnapshotState,
    keys: &mut dyn SnapshotKeys,
    send: &mut dyn FnMut(SnapshotResponse) -> io::Result<()>,
) -> io::Result<()> {
    let Accounts { users, roles, enabled, revision } = &state.accounts;
    let mut auth =
        vec![row("authEnabled", [u8::from(*enabled)]), row("authRevision", revision.to_be_bytes())];
    let mut users: Vec<_> = users.iter().map(|it| row(&it.name, it.encode_to_vec())).collect();
    let mut roles: Vec<_> = roles.iter().map(|it| row(&it.name, it.encode_to_vec())).collect();
    let leases = state.leases.iter().map(|(&id, &ttl_s)| LeaseRow { id, ttl_s });
    let mut leases: Vec<_> =
        leases.map(|it| row(it.id.to_be_bytes(), it.encode_to_vec())).collect();
    // A restore replaces the Raft state. etcd 3.6 recognizes the schema by its presence.
    let one = 1_u64.to_be_bytes();
    let mut meta = vec![row("confState", r#"{"voters":[1]}"#), row("consistent_index", one)];
    // etcd derives its revision from the last row or the compaction.
    if state.revision > 1 {
        meta.extend(COMPACTION_KEYS.map(|key| row(key, row_name(state.revision, 0))));
    }
    meta.push(row("term", one));
    let buckets: &mut [(&str, &mut dyn Rows)] = &mut [
        ("alarm", &mut Vec::new()),
        ("auth", &mut auth),
        ("authRoles", &mut roles),
        ("authUsers", &mut users),
        ("cluster", &mut vec![row("clusterVersion", "3.5.0")]),
        ("key", &mut KeyRows(keys)),
        ("lease", &mut leases),
        ("members", &mut Vec::new()),
        ("members_removed", &mut Vec::new()),
        ("meta", &mut meta),
    ];
    let (mut digest, mut piece) = (Context::new(&SHA256), Vec::new());
    bolt::write(buckets, &mut |mut data, later_bytes| {
        digest.update(data);
        while !data.is_empty() {
            let (head, rest) = data.split_at(data.len().min(PIECE_BYTES - piece.len()));
            piece.extend_from_slice(head);
            data = rest;
            let remaining_bytes = later_bytes + rest.len() as u64;
            if piece.len() == PIECE_BYTES || remaining_bytes == 0 {
                let blob = std::mem::replace(&mut piece, Vec::with_capacity(PIECE_BYTES)).into();
                send(SnapshotResponse { remaining_bytes, blob })?;
            }
        }
        Ok(())
    })?;
    send(SnapshotResponse { remaining_bytes: 0, blob: digest.finish().as_ref().to_vec().into() })
}

/// Returns whether `path` is a readable, regular file that begins like a snapshot.
pub fn is_snapshot(path: &Path) -> bool {
    let mut magic = [0; 4];
    let read = |file: File| file.read_exact_at(&mut magic, bolt::HEADER_BYTES as u64);
    path.is_file() && File::open(path).and_then(read).is_ok() && magic == bolt::MAGIC
}

/// An open snapshot file.
pub struct SnapshotReader<R> {
    /// Everything but the keys.
    pub state: SnapshotState,
    database: bolt::Reader<R>,
}

impl<R: Read + Seek> SnapshotReader<R> {
    /// Reads the whole file, and verifies it. With `skip_hash_check`, it may have a wrong digest or,
    /// like `member/snap/db` in etcd's data directory, none.
    ///
    /// # Errors
    /// Returns `InvalidData` if the file is truncated or corrupt, or an error from `input`.
    pub fn open(mut input: R, skip_hash_check: bool) -> io::Result<Self> {
        let bytes =
            if skip_hash_check { input.seek(SeekFrom::End(0)) } else { verify_digest(&mut input) }?;
        let mut database = bolt::Reader::open(input, bytes)?;
        let mut state = SnapshotState { revision: 1, ..SnapshotState::default() };
        for bucket in ["key", "meta", "lease", "auth", "authUsers", "authRoles"] {
            let exists = database.scan(bucket, &mut |key, value| {
                state.add_row(bucket, key, value).ok_or_else(|| invalid_row(bucket))
            })?;
            if !exists && bucket == "key" {
                return Err(corrupt("it has no bucket of keys"));
            }
        }
        state.accounts.users.reverse();
        state.accounts.roles.reverse();
        Ok(Self { state, database })
    }

    /// Passes each current key to `visit`, the most recently written first.
    ///
    /// # Errors
    /// Like [`SnapshotReader::open`], or the first error of `visit`.
    pub fn read_keys(
        &mut self,
        mut visit: impl FnMut(KeyValue) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut seen, revision) = (HashSet::<Box<[u8]>>::new(), self.state.revision);
        let scanned = self.database.scan("key", &mut |name, value| {
            let pair = KeyValue::decode(value).ok().filter(|it| it.mod_revision <= revision);
            let pair = pair.ok_or_else(|| invalid_row("key"))?;
            // `etcdutl snapshot restore --bump-revision` adds a row without a key.
            let has_value = name.get(17) != Some(&b't') && !pair.key.is_empty();
            if seen.insert(pair.key[..].into()) && has_value { visit(pair) } else { Ok(()) }
        });
        scanned.map(drop)
    }
}

impl SnapshotState {
    /// Returns `None` if the row is malformed.
    fn add_row(&mut self, bucket: &str, mut key: Bytes, mut value: Bytes) -> Option<()> {
        match bucket {
            "key" => self.revision = self.revision.max(key.try_get_i64().ok()?),
            "meta" if COMPACTION_KEYS.iter().any(|it| key == it) => {
                self.revision = self.revision.max(value.try_get_i64().ok()?);
            }
            "lease" => {
                self.leases.extend([LeaseRow::decode(value).map(|it| (it.id, it.ttl_s)).ok()?])
            }
            "auth" if key == "authEnabled" => self.accounts.enabled = value.try_get_u8().ok()? != 0,
            "auth" if key == "authRevision" => self.accounts.revision = value.try_get_u64().ok()?,
            "authUsers" => self.accounts.users.push(Message::decode(value).ok()?),
            "authRoles" => self.accounts.roles.push(Message::decode(value).ok()?),
            _ => {}
        }
        Some(())
    }
}

fn invalid_row(bucket: &str) -> io::Error {
    corrupt(format_args!("the bucket {bucket} has an invalid row"))
}

/// Returns the size of the database that precedes the digest.
fn verify_digest(input: &mut (impl Read + Seek)) -> io::Result<u64> {
    let bytes = input.seek(SeekFrom::End(0))?.wrapping_sub(SHA256_OUTPUT_LEN as u64);
    if !bytes.is_multiple_of(512) {
        return Err(corrupt(
            "it lacks the checksum that `etcdctl snapshot save` appends (a copy of member/snap/db \
             needs --skip-hash-check)",
        ));
    }
    input.rewind()?;
    let (mut digest, mut stored) = (Context::new(&SHA256), [0; SHA256_OUTPUT_LEN]);
    let mut database = BufReader::with_capacity(PIECE_BYTES, input.by_ref().take(bytes));
    while let read @ 1.. = database.fill_buf()?.len() {
        digest.update(database.buffer());
        database.consume(read);
    }
    input.read_exact(&mut stored)?;
    match digest.finish().as_ref() == stored {
        true => Ok(bytes),
        false => Err(corrupt("its checksum does not match")),
    }
}
