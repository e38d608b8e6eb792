//! A node's identity, and the two files that hold it.

use std::io;
use std::path::Path;

use hearthdb_io::codec::CodecError;
use hearthdb_io::fs;
use hearthdb_io::storage_error::{corruption, is_corruption, with_path};
use hearthdb_state::command::level::{LEVEL_7, LEVEL_LATEST};
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::StoredMembership;
use serde::{Deserialize, Serialize};

use crate::disk::data_dir::error::DataDirError;
use crate::disk::data_dir::layout::{IDENTITY_COPY_FILE, IDENTITY_FILE};

/// Lowest ID of a member added after bootstrap. The initial members are numbered by the sort order
/// of their names.
pub const ADDED_MEMBER_ID_MIN: u64 = 101;

/// The identity of this node. Once written, it never changes, except for the list of initial
/// members that have not joined yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Cluster ID, generated at bootstrap. Never 0.
    pub cluster_id: u128,
    /// This node's Raft ID.
    pub node_id: u64,
    /// This node's name.
    pub name: String,
    /// Members with which the cluster was bootstrapped, by ID.
    pub initial_members: Vec<(u64, Member)>,
    /// On the bootstrap node, the initial members that have not joined yet. On any other node, the
    /// node itself while it is invited but not yet participating. See
    /// `hearthdb_raft::membership::bootstrap`.
    pub pending_members: Vec<u64>,
    /// On the bootstrap node, the initial feature level of the cluster. On any other node, the
    /// oldest level of the release with which it joined. See `hearthdb_raft::membership`.
    pub feature_level: u16,
}

/// The contents of `identity.json`, which is JSON so that it can be read without tools.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    /// [`Identity::feature_level`]. A release that does not know this level refuses to start.
    format: u16,
    cluster_id: String,
    node_id: u64,
    name: String,
    initial_members: Vec<MemberFile>,
    to_found: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberFile {
    id: u64,
    name: String,
    peer: String,
}

impl Identity {
    /// Returns whether this node may participate in Raft.
    pub fn has_joined(&self) -> bool {
        !self.pending_members.contains(&self.node_id)
    }

    /// Returns whether this is the bootstrap node, which admits the other initial members.
    pub fn is_bootstrap_node(&self) -> bool {
        self.initial_members.first().is_some_and(|(id, _)| *id == self.node_id)
    }

    /// Returns whether this node joined an existing cluster or is a reserved member of one.
    pub fn joined_after_bootstrap(&self) -> bool {
        self.node_id >= ADDED_MEMBER_ID_MIN
    }

    /// Returns whether this node created its cluster by a restore or recovery. Unlike a node that
    /// joined, such a node is the only initial member.
    pub fn is_restored(&self) -> bool {
        self.joined_after_bootstrap() && self.initial_members.len() == 1
    }

    /// Returns the members in `stored`. If that is from before this node joined, returns the members
    /// at that time instead.
    pub fn current_members(&self, stored: &StoredMembership) -> Vec<(u64, Member)> {
        let joined_index = self.node_id.saturating_sub(ADDED_MEMBER_ID_MIN);
        if stored.log_id().is_none_or(|id| id.index < joined_index) {
            return self.initial_members.clone();
        }
        stored.nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Returns the contents of the identity file.
    pub fn to_json(&self) -> String {
        let file = IdentityFile {
            format: self.feature_level,
            cluster_id: format!("{:032x}", self.cluster_id),
            node_id: self.node_id,
            name: self.name.clone(),
            initial_members: self
                .initial_members
                .iter()
                .map(|(id, member)| MemberFile {
                    id: *id,
                    name: member.name.clone(),
                    peer: member.peer.clone(),
                })
                .collect(),
            to_found: self.pending_members.clone(),
        };
        // Strings, numbers and lists always serialise.
        let mut json = serde_json::to_string_pretty(&file).unwrap_or_default();
        json.push('\n');
        json
    }

    pub(crate) fn from_json(json: &str) -> Result<Self, String> {
        let file: IdentityFile = serde_json::from_str(json).map_err(|error| error.to_string())?;
        if !(1..=LEVEL_LATEST).contains(&file.format) {
            return Err(format!("format {} is invalid", file.format));
        }
        let cluster_id =
            u128::from_str_radix(&file.cluster_id, 16).map_err(|error| error.to_string())?;
        let member = |member: MemberFile| (member.id, Member::new(member.name, member.peer));
        Ok(Self {
            cluster_id,
            node_id: file.node_id,
            name: file.name,
            initial_members: file.initial_members.into_iter().map(member).collect(),
            pending_members: file.to_found,
            feature_level: file.format,
        })
    }
}

/// Returns the name of the node that owns the data directory, or `None` if it has no owner yet.
/// Modifies nothing on disk.
///
/// # Errors
/// Fails if the identity file is unreadable or corrupt, or a newer release wrote it.
pub fn stored_name(dir: &Path) -> Result<Option<String>, DataDirError> {
    Ok(read_identity(dir)?.map(|identity| identity.name))
}

/// Returns the copy of the identity file, unless it is missing, unreadable or corrupt.
pub(super) fn read_identity_copy(dir: &Path) -> Option<String> {
    parse_identity_copy(&fs::read(dir.join(IDENTITY_COPY_FILE)).ok()?)
}

pub(crate) fn parse_identity_copy(copy: &[u8]) -> Option<String> {
    let (checksum, json) = str::from_utf8(copy).ok()?.split_once('\n')?;
    (checksum == format!("{:08x}", crc32fast::hash(json.as_bytes()))).then(|| json.to_owned())
}

/// Reads the identity file. Its copy takes precedence, unless a newer version wrote the file.
fn read_identity_json(dir: &Path) -> io::Result<String> {
    let path = dir.join(IDENTITY_FILE);
    let copy = read_identity_copy(dir);
    if let Some(copy) = &copy {
        check_format(&dir.join(IDENTITY_COPY_FILE), copy.as_bytes())?;
    }
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return copy.ok_or(error),
        read => read?,
    };
    if !copy.as_ref().is_some_and(|copy| differs_in_one_bit(copy.as_bytes(), &bytes)) {
        check_format(&path, &bytes)?;
    }
    match copy {
        Some(copy) => Ok(copy),
        None => String::from_utf8(bytes).map_err(corruption),
    }
}

/// A flipped bit can turn the level 10 into 30, and the file has no checksum.
fn differs_in_one_bit(left: &[u8], right: &[u8]) -> bool {
    let bits = left.iter().zip(right).map(|(left, right)| (left ^ right).count_ones());
    left.len() == right.len() && bits.sum::<u32>() == 1
}

/// Fails if `json` has a newer feature level. Ignores its other members, which may have changed.
fn check_format(path: &Path, json: &[u8]) -> io::Result<()> {
    #[derive(Deserialize)]
    struct Format {
        format: u16,
    }
    match serde_json::from_slice(json) {
        Ok(Format { format: level }) if level > LEVEL_LATEST => {
            Err(with_path(path, &CodecError::NewerLevel { level }.into()))
        }
        _ => Ok(()),
    }
}

/// Returns the identity in `dir`, or `None` if it has none. Modifies nothing.
pub fn read_identity(dir: &Path) -> Result<Option<Identity>, DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    let damaged =
        |reason| DataDirError::IdentityCorrupt { path: path.display().to_string(), reason };
    match read_identity_json(dir) {
        Ok(json) => match Identity::from_json(&json).map_err(damaged)? {
            // Reported separately from corruption, because `--rejoin` would move corrupt data
            // aside.
            Identity { feature_level: found @ ..LEVEL_7, .. } => {
                Err(DataDirError::FormatTooOld { path: dir.display().to_string(), found })
            }
            identity => Ok(Some(identity)),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // A single flipped bit can make the file invalid UTF-8.
        Err(error) if is_corruption(&error) => Err(damaged(error.to_string())),
        Err(error) => Err(DataDirError::io_in(&path)(error)),
    }
}
