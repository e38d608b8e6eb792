//! Appends and snapshots, and their conversions to and from openraft's types.

use std::io;

use bytes::Bytes;
use hearthdb_io::codec::CodecError;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::membership_codec::StoredMembershipV2;
use hearthdb_state::types::payload_codec::{payload_from_parts, payload_parts};
use hearthdb_state::types::raft::{Entry, SnapshotMeta, TypeConfig};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use serde::{Deserialize, Serialize};

use crate::transport::rpc::message::RequestV1;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendV1<'a> {
    pub(super) vote: VoteV1,
    pub(super) prev_log_id: Option<LogIdV1>,
    pub(super) committed: Option<LogIdV1>,
    #[serde(borrow)]
    pub(super) entries: Vec<EntryV1<'a>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EntryV1<'a> {
    pub(super) log_id: LogIdV1,
    pub(super) kind: u8,
    #[serde(with = "serde_bytes")]
    pub(super) body: &'a [u8],
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum AppendResultV1 {
    Success,
    /// No version sends this.
    PartialSuccess(Option<LogIdV1>),
    Conflict,
    HigherVote(VoteV1),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum StreamAppendV1 {
    Matched(Option<LogIdV1>),
    Conflict(LogIdV1),
    HigherVote(VoteV1),
}

impl RequestV1<'_> {
    /// Encodes `request` as one frame. Entry bodies are copied only once, into the frame.
    pub(crate) fn encode_append_frame(
        id: u64,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<Bytes> {
        let mut parts: Vec<(LogIdV1, u8, Bytes)> = Vec::with_capacity(request.entries.len());
        for entry in &request.entries {
            let (kind, body) = payload_parts(&entry.payload)?;
            parts.push((entry.log_id.into(), kind, body));
        }
        let append = AppendV1 {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            committed: request.leader_commit.map(Into::into),
            entries: parts
                .iter()
                .map(|(log_id, kind, body)| EntryV1 { log_id: *log_id, kind: *kind, body })
                .collect(),
        };
        crate::transport::frame::encode("append", id, &RequestV1::Append(append))
    }
}

impl AppendV1<'_> {
    /// Returns the vote that establishes the sender as leader.
    pub(crate) fn vote(&self) -> VoteV1 {
        self.vote
    }

    /// Returns the IDs that the request shows to be in the sender's log.
    pub(crate) fn log_ids(&self) -> impl Iterator<Item = LogIdV1> {
        let entries = self.entries.iter().map(|entry| entry.log_id);
        self.prev_log_id.into_iter().chain(entries).chain(self.committed)
    }

    /// Converts to openraft's request type. Each entry is copied into its own allocation, so that a
    /// long-lived entry does not keep the whole frame alive.
    ///
    /// # Errors
    /// Returns `InvalidData` if an entry is malformed or the entries are not consecutive, which
    /// openraft considers impossible.
    pub(crate) fn into_request(self) -> io::Result<AppendEntriesRequest<TypeConfig>> {
        let mut entries = Vec::with_capacity(self.entries.len());
        let mut previous = self.prev_log_id;
        for entry in self.entries {
            let (index, term) =
                previous.map_or((Some(0), 0), |id| (id.index.checked_add(1), id.term));
            let LogIdV1 { term: entry_term, index: entry_index } = entry.log_id;
            if Some(entry_index) != index || !(term..=self.vote.term).contains(&entry_term) {
                let message = format!(
                    "entry {entry_index} of term {entry_term} does not follow {previous:?}"
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            previous = Some(entry.log_id);
            let payload = payload_from_parts(entry.kind, Bytes::copy_from_slice(entry.body))?;
            entries.push(Entry { log_id: entry.log_id.into(), payload });
        }
        Ok(AppendEntriesRequest {
            vote: self.vote.into(),
            prev_log_id: self.prev_log_id.map(Into::into),
            entries,
            leader_commit: self.committed.map(Into::into),
        })
    }
}

impl From<AppendResult<TypeConfig>> for AppendResultV1 {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<AppendResult<TypeConfig>> for StreamAppendV1 {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(id) => Self::Matched(id.map(Into::into)),
            Err(AppendError::Conflict { log_id, .. }) => Self::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<StreamAppendV1> for AppendResult<TypeConfig> {
    fn from(result: StreamAppendV1) -> Self {
        match result {
            StreamAppendV1::Matched(id) => Ok(id.map(Into::into)),
            StreamAppendV1::Conflict(id) => {
                Err(AppendError::Conflict { log_id: id.into(), hint: None })
            }
            StreamAppendV1::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        }
    }
}

/// Builds openraft's snapshot metadata.
pub(crate) fn snapshot_meta(
    last_log_id: Option<LogIdV1>,
    membership: StoredMembershipV2,
) -> Result<SnapshotMeta, CodecError> {
    Ok(SnapshotMeta {
        last_log_id: last_log_id.map(Into::into),
        last_membership: membership.try_into()?,
    })
}
