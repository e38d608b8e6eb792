//! The framing of a backup: two lines of text, so that `head -2` identifies the file, followed by
//! the items of the state and a checksum line.
//!
//! ```text
//! hearth-backup 5                             format version
//! {"hearth":"0.1.0","cluster_id":"…",…}       the header
//! …                                           items
//! xxh3 2d06800538d394c20000000000000000       128-bit XXH3 of the data before the preceding LF
//! ```
//!
//! The first and last lines have the same form in every format version, so any release can check
//! that a file is intact.
//!
//! Decoding a backup is not enough to serve it: release 0.5.0 can read a row of a retrying job, but
//! never runs it. The header therefore has the cluster's feature level, and a release refuses a
//! level that it does not support. Releases up to 0.6.0 check only the format, so the format
//! follows from the level: see [`format_for_level`].

use serde::{Deserialize, Serialize};

use crate::level::{LEVEL_11, LEVEL_LATEST};

/// Prefix of the first line, which is followed by the format version.
pub const MAGIC: &str = "hearth-backup ";
/// The newest format version. Format 1 belonged to unreleased builds.
pub const FORMAT_LATEST: u32 = format_for_level(LEVEL_LATEST);
/// The remedy for a backup that is too new.
pub const NEWER_BACKUP_ADVICE: &str = "Use the release that wrote it, or a backup from before \
    `hearth cluster upgrade --commit`";
/// The bytes between the header and the first item.
pub const ITEMS_MAGIC: &[u8; 8] = b"HEARTHK\x02";
/// Prefix of the last line, including the preceding newline.
pub const CHECKSUM_PREFIX: &str = "\nxxh3 ";
/// Length of the last line, including both newlines.
pub const CHECKSUM_LINE_BYTES: usize = CHECKSUM_PREFIX.len() + 32 + 1;

/// Returns the format of a backup of a cluster at feature level `level`, which the releases that
/// cannot serve that level and do not check it refuse.
pub const fn format_for_level(level: u16) -> u32 {
    match level {
        // Release 0.5.0 reads formats up to 4.
        ..=LEVEL_11 => 5,
        // Release 0.6.0 reads formats up to 5. Later releases check the level.
        _ => 6,
    }
}

/// Formats the last line, including the preceding newline.
pub fn checksum_line(checksum: u128) -> String {
    format!("{CHECKSUM_PREFIX}{checksum:032x}\n")
}

/// Metadata that identifies the cluster and the state in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Version of Hearth that wrote the backup.
    pub hearth: String,
    /// The cluster's feature level. Releases up to 0.6.0 omit it, and have at most level 11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<u16>,
    /// Cluster ID in hexadecimal.
    pub cluster_id: String,
    /// Name of the node that wrote the backup.
    pub node: String,
    /// Revision of the state.
    pub revision: u64,
    /// Term of the last log entry included.
    pub term: u64,
    /// Cluster clock at the start of the backup, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// The wall time at that moment, in the same unit. Releases before 0.6.0 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
    /// Number of keys.
    pub keys: u64,
    /// Number of age lists.
    pub names: u64,
    /// Number of cached responses for idempotency keys.
    pub answers: u64,
    /// Total size of keys, values, content types and age lists, in bytes.
    pub data_bytes: u64,
    /// State hash in hexadecimal. It is the same on every node at the same log index.
    pub state_hash: String,
    /// Number of keys that were left out because no member could read their values.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub omitted_keys: u64,
    /// The first of those keys, as many as fit in the header. The log of the node that wrote the
    /// backup has all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
}

impl BackupHeader {
    /// Returns the backup's feature level if it is too new for this release.
    pub fn unsupported_level(&self) -> Option<u16> {
        self.feature_level.filter(|level| *level > LEVEL_LATEST)
    }

    /// Returns the time of the backup, in milliseconds since the Unix epoch.
    pub fn taken_ms(&self) -> u64 {
        self.time_ms.unwrap_or(self.clock_ms)
    }

    /// Returns what to add to a deadline in the backup to get its wall time, in milliseconds.
    pub fn clock_offset_ms(&self) -> i64 {
        self.taken_ms().checked_signed_diff(self.clock_ms).unwrap_or(0)
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}
