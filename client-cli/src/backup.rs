//! Backups: `GET /v1/backup`, and whether one is whole.
//!
//! A backup begins with two lines of text, its format and a [`Header`] as JSON, and ends with one that has a checksum of
//! all before it. Both are the same in every format, so [`Check`] can tell whether a file is whole without knowing what
//! lies in between. Only `hearthd` reads that.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::attempts::Attempts;
use crate::client::{Call, Client, Unanswered};
use crate::connection::Streaming;
use crate::error::Error;
use crate::kv::Consistency;
use crate::path::Query;
use crate::retry::{Kind, Next};

const TITLE: &str = "hearth-backup ";
/// The newest format that is known here.
const FORMAT: u32 = 1;
/// Both lines at the beginning are shorter.
const HEAD_BYTES_MAX: usize = 8192;
/// What the last line begins with, behind a line end; 32 digits and a line end follow.
const SUM_TITLE: &str = "\nxxh3 ";
const SUM_BYTES: usize = SUM_TITLE.len() + 33;
/// A backup is given up when nothing of it comes for so long: the node rests often, but briefly.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// What a backup says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The version of Hearth that wrote it.
    pub hearth: String,
    /// The cluster, in hexadecimal.
    pub cluster_id: String,
    /// The node that wrote it.
    pub node: String,
    /// Log index of the last entry in it.
    pub revision: u64,
    /// The term of that entry.
    pub term: u64,
    /// The cluster's clock when it was begun, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// Keys in it.
    pub keys: u64,
    /// Names that have ages.
    pub names: u64,
    /// Answers under idempotency keys.
    pub answers: u64,
    /// Bytes of keys, values, content types, names and ages.
    pub data_bytes: u64,
    /// The hash of the state, in hexadecimal: what every node had at this revision.
    pub state_hash: String,
}

/// Why something is no backup that can be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// It is something else.
    #[error("is not a Hearth backup")]
    Foreign,
    /// Its end is missing.
    #[error("is truncated: it ends after {bytes} bytes without its last line")]
    Truncated {
        /// How long it is.
        bytes: u64,
    },
    /// It is not what was written.
    #[error("is damaged: its checksum does not match")]
    Damaged,
    /// It is whole, and a later version wrote it.
    #[error("has the backup format {found}, and this version knows up to {FORMAT}: use a newer Hearth")]
    Newer {
        /// Its format.
        found: u32,
    },
}

/// Looks at a backup as it passes by, in little memory.
#[derive(Default)]
pub struct Check {
    /// The first bytes.
    head: Vec<u8>,
    /// The last bytes, which may be the last line.
    tail: Vec<u8>,
    /// Of all before `tail`.
    sum: Xxh3,
    bytes: u64,
}

impl Check {
    /// Takes the next part.
    pub fn add(&mut self, part: &[u8]) {
        self.bytes += part.len() as u64;
        self.head.extend(part.iter().take(HEAD_BYTES_MAX.saturating_sub(self.head.len())));
        self.tail.extend_from_slice(part);
        let before = self.tail.len().saturating_sub(SUM_BYTES);
        self.sum.update(&self.tail[..before]);
        self.tail.drain(..before);
    }

    /// Bytes so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// What it says of itself, once that has come.
    pub fn header(&self) -> Option<Header> {
        serde_json::from_str(self.lines()?.1).ok()
    }

    /// What it is, now that there is no more.
    ///
    /// # Errors
    /// Why it cannot be used.
    pub fn finish(self) -> Result<Header, Unusable> {
        if !self.tail.starts_with(SUM_TITLE.as_bytes()) {
            let is_ours = self.head.starts_with(TITLE.as_bytes());
            return Err(if is_ours { Unusable::Truncated { bytes: self.bytes } } else { Unusable::Foreign });
        }
        if self.tail != format!("{SUM_TITLE}{:032x}\n", self.sum.digest128()).into_bytes() {
            return Err(Unusable::Damaged);
        }
        match self.lines().and_then(|(title, _)| title.strip_prefix(TITLE)?.parse().ok()) {
            Some(found) if found > FORMAT => Err(Unusable::Newer { found }),
            _ => self.header().ok_or(Unusable::Foreign),
        }
    }

    /// The first two lines.
    fn lines(&self) -> Option<(&str, &str)> {
        let mut lines = self.head.split(|byte| *byte == b'\n').map(std::str::from_utf8);
        let both = (lines.next()?.ok()?, lines.next()?.ok()?);
        // Else the second one is not whole yet.
        lines.next().map(|_| both)
    }
}

/// A backup on its way.
pub struct Download(Streaming);

impl Download {
    /// The next part; `None` at its end, which only [`Check`] can tell from an early one.
    ///
    /// # Errors
    /// A phrase, when the connection breaks or nothing comes.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        self.0.next(SILENCE_MAX).await
    }
}

impl Client {
    /// Begins to take a backup from one of the endpoints. The request timeout is for the beginning only.
    ///
    /// # Errors
    /// When no endpoint gives one.
    pub async fn backup(&self, consistency: Consistency) -> Result<Download, Error> {
        let call = Call::get(Kind::Read, consistency.ask(Query::of("/v1/backup")).finish());
        let deadline = tokio::time::Instant::now() + self.options().request_timeout;
        let mut attempts = Attempts::default();
        let mut endpoints: Vec<_> = self.endpoints().collect();
        endpoints.rotate_left(self.preferred());
        for (asked, endpoint) in endpoints.iter().enumerate() {
            let until = call.kind.share(tokio::time::Instant::now(), deadline, endpoints.len() - asked);
            let failed = match self.open(endpoint, &call, until).await {
                Ok((_, body)) => return Ok(Download(body)),
                Err(failed) => failed,
            };
            let next = failed.next(call.kind);
            match failed {
                Unanswered::NotANode(error) => return Err(error),
                Unanswered::Refused(problem) if next == Next::Stop => return Err(Error::Api(problem)),
                Unanswered::Refused(problem) => attempts.refused(endpoint, problem),
                Unanswered::NotSent(reason) => attempts.not_sent(endpoint, reason),
                Unanswered::Lost(reason) => attempts.lost(endpoint, reason, false),
            }
        }
        Err(attempts.given_up(None))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{Check, Header, Unusable};
    use xxhash_rust::xxh3::xxh3_128;

    /// A small backup of this format.
    pub(crate) fn sample(format: u32) -> Vec<u8> {
        let header = r#"{"hearth":"0.1.0","cluster_id":"ab","node":"n2","revision":9,"term":3,"clock_ms":1700000000000,"keys":2,"names":1,"answers":0,"data_bytes":2048,"state_hash":"cd","later":1}"#;
        let mut bytes = format!("hearth-backup {format}\n{header}\nitems\n\0\n").into_bytes();
        bytes.extend(format!("\nxxh3 {:032x}\n", xxh3_128(&bytes)).into_bytes());
        bytes
    }

    fn check(bytes: &[u8], part_bytes: usize) -> Result<Header, Unusable> {
        let mut check = Check::default();
        bytes.chunks(part_bytes).for_each(|part| check.add(part));
        assert_eq!(check.bytes(), bytes.len() as u64);
        check.finish()
    }

    #[test]
    fn a_whole_backup_passes_however_it_is_cut() {
        for part_bytes in [1, 7, 40, 1000] {
            let header = check(&sample(1), part_bytes).unwrap();
            assert_eq!((header.node.as_str(), header.revision, header.keys), ("n2", 9, 2));
        }
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_found() {
        let good = sample(1);
        for at in 0..good.len() {
            assert!(check(&good[..at], 64).is_err(), "cut at {at}");
            for bit in 0..8 {
                let mut damaged = good.clone();
                damaged[at] ^= 1 << bit;
                assert!(check(&damaged, 64).is_err(), "bit {bit} flipped at {at}");
            }
        }
    }

    #[test]
    fn errors_say_what_it_is_instead() {
        let good = sample(1);
        let mut flipped = good.clone();
        flipped[good.len() / 2] ^= 1;
        for (bytes, expected) in [
            (&b""[..], Unusable::Foreign),
            (b"PK\x03\x04", Unusable::Foreign),
            (&good[..good.len() - 3], Unusable::Truncated { bytes: good.len() as u64 - 3 }),
            (&flipped, Unusable::Damaged),
            (&sample(2), Unusable::Newer { found: 2 }),
        ] {
            assert_eq!(check(bytes, 64), Err(expected));
        }
    }
}
