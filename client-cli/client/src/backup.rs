//! Downloads backups (`GET /v1/backup`) and verifies their integrity.
//!
//! A backup starts with two lines of text, the format version and a JSON [`Header`]. Its last line
//! is a checksum of everything before it. This framing is the same in every format version, so
//! [`BackupVerifier`] can verify a file without parsing its body.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_api::headers::HEARTH_CONFIRM;
pub use hearthdb_model::backup::BackupHeader as Header;
use hearthdb_model::backup::{
    CHECKSUM_LINE_BYTES, CHECKSUM_PREFIX, FORMAT_LATEST, MAGIC, NEWER_BACKUP_ADVICE, checksum_line,
};
use hearthdb_model::level::LEVEL_LATEST;
use hyper::Method;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

use crate::attempts::FailedAttempts;
use crate::client::{Call, Client};
use crate::error::Error;
use crate::kv::Consistency;
use crate::liveness::ProbedBody;
use crate::path::Query;
use crate::retry::RequestKind;

/// Upper bound on the combined size of the first two lines.
pub const HEADER_BYTES_MAX: usize = 8192;
/// A download fails if no data arrives for this long. The node throttles backups with frequent but
/// short pauses.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A download cannot resume on another node, so it waits longer for a silent one than a watch does.
const MISSED_PROBES_MAX: u32 = 4;

/// The reason why a file is not a usable backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidBackup {
    /// The file is not a backup.
    #[error("is not a Hearth backup")]
    NotABackup,
    /// The end of the file is missing.
    #[error("is truncated: it ends after {bytes} bytes without a final checksum")]
    Truncated {
        /// The size of the file in bytes.
        bytes: u64,
    },
    /// The checksum does not match the contents.
    #[error("is damaged: its checksum does not match")]
    Damaged,
    /// The backup is intact, but was written in a newer format.
    #[error(
        "has backup format {found}, but this version supports up to {FORMAT_LATEST}: use a \
         newer version of Hearth"
    )]
    UnsupportedFormat {
        /// The format version of the backup.
        found: u32,
    },
    /// The backup is intact, but is from a cluster whose features this version lacks.
    #[error(
        "is from a cluster at feature level {level}, but this version supports only levels up to \
         {LEVEL_LATEST}; a newer Hearth wrote it. {NEWER_BACKUP_ADVICE}"
    )]
    UnsupportedLevel {
        /// The feature level of the backup.
        level: u16,
    },
}

/// A streaming backup verifier that uses little memory.
#[derive(Default)]
pub struct BackupVerifier {
    /// The first bytes.
    head: Vec<u8>,
    /// The most recent bytes, which may turn out to be the checksum line.
    tail: Vec<u8>,
    /// Hash of everything before `tail`.
    hasher: Xxh3,
    bytes: u64,
}

impl fmt::Debug for BackupVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupVerifier").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl BackupVerifier {
    /// Processes the next chunk.
    pub fn update(&mut self, chunk: &[u8]) {
        self.bytes += chunk.len() as u64;
        self.head.extend(chunk.iter().take(HEADER_BYTES_MAX.saturating_sub(self.head.len())));
        self.tail.extend_from_slice(chunk);
        let hashable_bytes = self.tail.len().saturating_sub(CHECKSUM_LINE_BYTES);
        self.hasher.update(&self.tail[..hashable_bytes]);
        self.tail.drain(..hashable_bytes);
    }

    /// Returns the number of bytes processed.
    pub fn bytes_processed(&self) -> u64 {
        self.bytes
    }

    /// Returns the header, once it has been received completely.
    pub fn header(&self) -> Option<Header> {
        serde_json::from_str(self.header_lines()?.1).ok()
    }

    /// Verifies the backup after its last chunk, and returns its header.
    ///
    /// # Errors
    /// The data is not a backup, is truncated or damaged, or has an unsupported format or feature
    /// level.
    pub fn finish(self) -> Result<Header, InvalidBackup> {
        if !self.tail.starts_with(CHECKSUM_PREFIX.as_bytes()) {
            let has_magic = self.head.starts_with(MAGIC.as_bytes());
            return Err(if has_magic {
                InvalidBackup::Truncated { bytes: self.bytes }
            } else {
                InvalidBackup::NotABackup
            });
        }
        if self.tail != checksum_line(self.hasher.digest128()).into_bytes() {
            return Err(InvalidBackup::Damaged);
        }
        if let Some(level) = self.header().and_then(|header| header.unsupported_level()) {
            return Err(InvalidBackup::UnsupportedLevel { level });
        }
        match self.header_lines().and_then(|(title, _)| title.strip_prefix(MAGIC)?.parse().ok()) {
            Some(found) if found > FORMAT_LATEST => Err(InvalidBackup::UnsupportedFormat { found }),
            _ => self.header().ok_or(InvalidBackup::NotABackup),
        }
    }

    /// Returns the first two lines.
    fn header_lines(&self) -> Option<(&str, &str)> {
        let mut lines = self.head.split(|byte| *byte == b'\n').map(std::str::from_utf8);
        let both = (lines.next()?.ok()?, lines.next()?.ok()?);
        // The second line is complete only if a newline follows it.
        lines.next().map(|_| both)
    }
}

/// A backup download in progress.
pub struct BackupDownload {
    body: ProbedBody,
    needs_confirmation: bool,
}

impl fmt::Debug for BackupDownload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupDownload").finish_non_exhaustive()
    }
}

impl BackupDownload {
    /// Returns the next chunk, or `None` at the end of the stream. Use [`BackupVerifier`] to detect
    /// a premature end.
    ///
    /// # Errors
    /// Returns a description of the failure if the connection breaks or times out, or if the node
    /// is silent. The next download then starts at another endpoint.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, String> {
        self.body.next_chunk(IDLE_TIMEOUT).await
    }

    /// Returns whether the backup counts only after [`Client::confirm_backup`].
    #[doc(hidden)]
    pub fn needs_confirmation(&self) -> bool {
        self.needs_confirmation
    }
}

impl Client {
    /// Starts downloading a backup from one of the endpoints. The request timeout applies only
    /// until the download starts.
    ///
    /// # Errors
    /// No endpoint provides a backup.
    pub async fn backup(&self, consistency: Consistency) -> Result<BackupDownload, Error> {
        self.download_backup(backup_call(consistency, false)).await
    }

    /// Like [`Client::backup`], but leaves out the keys whose values no member can read. See
    /// [`Header::omitted`].
    ///
    /// # Errors
    /// No endpoint provides a backup.
    pub async fn backup_omitting_damaged(
        &self,
        consistency: Consistency,
    ) -> Result<BackupDownload, Error> {
        self.download_backup(backup_call(consistency, true)).await
    }

    /// Starts a download that counts as a backup only after [`Client::confirm_backup`]. A node of
    /// release 0.8.0 counts it anyway.
    #[doc(hidden)]
    pub async fn backup_unconfirmed(
        &self,
        consistency: Consistency,
        omits_damaged: bool,
    ) -> Result<BackupDownload, Error> {
        let call = backup_call(consistency, omits_damaged);
        self.download_backup(call.header(HEARTH_CONFIRM, "true")?).await
    }

    /// Tells the cluster that a backup is stored. The node that has sent it is tried first.
    #[doc(hidden)]
    pub async fn confirm_backup(&self) -> Result<(), Error> {
        let call = Call::write(Method::POST, "/v1/backup/confirm", None);
        self.call(Call { kind: RequestKind::IdempotentWrite, ..call }).await.map(drop)
    }

    async fn download_backup(&self, call: Call) -> Result<BackupDownload, Error> {
        let deadline = Instant::now() + self.options().request_timeout;
        let mut attempts = FailedAttempts::default();
        let pools = self.endpoint_set().rotation();
        for (attempted, pool) in pools.iter().enumerate() {
            let attempt_deadline =
                call.kind.deadline_for_attempt(Instant::now(), deadline, pools.len() - attempted);
            match self.open_stream(pool, &call, attempt_deadline).await {
                Ok((headers, mut body)) => {
                    self.endpoint_set().prefer(&pool.endpoint);
                    body.missed_probes_max = MISSED_PROBES_MAX;
                    let needs_confirmation = headers.contains_key(HEARTH_CONFIRM);
                    return Ok(BackupDownload { body, needs_confirmation });
                }
                Err(failure) => failure.record(&mut attempts, &pool.endpoint, &call)?,
            }
        }
        Err(attempts.into_error(None))
    }
}

fn backup_call(consistency: Consistency, omits_damaged: bool) -> Call {
    let query = Query::new("/v1/backup").with_flag("omit_damaged", omits_damaged);
    Call::get(RequestKind::Read, consistency.add_to_query(query).finish())
}

#[cfg(test)]
mod tests {
    use super::{BackupVerifier, Header, InvalidBackup};
    use crate::mock_server::sample_backup;

    fn check(bytes: &[u8], chunk_bytes: usize) -> Result<Header, InvalidBackup> {
        let mut check = BackupVerifier::default();
        bytes.chunks(chunk_bytes).for_each(|part| check.update(part));
        assert_eq!(check.bytes_processed(), bytes.len() as u64);
        check.finish()
    }

    #[test]
    fn accepts_intact_backup_with_any_chunk_size() {
        for (format, chunk_bytes) in [(1, 1), (2, 7), (1, 40), (2, 1000)] {
            let header = check(&sample_backup(format), chunk_bytes).unwrap();
            assert_eq!((header.node.as_str(), header.revision, header.keys), ("n2", 9, 2));
        }
    }

    #[test]
    fn detects_every_bit_flip_and_truncation() {
        let good = sample_backup(1);
        for offset in 0..good.len() {
            assert!(check(&good[..offset], 64).is_err(), "truncated at {offset}");
            for bit in 0..8 {
                let mut damaged = good.clone();
                damaged[offset] ^= 1 << bit;
                assert!(check(&damaged, 64).is_err(), "bit {bit} flipped at {offset}");
            }
        }
    }
}
