//! What peers say to each other: frozen layouts, and their translation to openraft's types.

use std::io;

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::codec::CodecError;
use crate::command::reply::Reply;
use crate::consensus::ids::{LogIdV1, VoteV1};
use crate::consensus::memberships::{MemberAddressV1, StoredMembershipV2};
use crate::consensus::outcome::{WriteRefusal, Written};
use crate::consensus::payload::{payload_from_parts, payload_parts};
use crate::consensus::types::{Entry, SnapshotMeta, TypeConfig};
use crate::membership::change::{ChangeRequest, Changed};
use crate::membership::join::{Join, JoinAnswer};
use crate::membership::refusal::ChangeRefusal;
use crate::peer::hello::VERSION_OLDEST;
use crate::state::marks::Digest;
use crate::time::clock::ClockV1;

/// A question. Slices borrow from the frame.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RequestV1<'a> {
    Vote(VoteRequestV1),
    PreVote(VoteRequestV1),
    #[serde(borrow)]
    Append(AppendV1<'a>),
    TransferLeader {
        from: VoteV1,
        to: u64,
        last_log_id: Option<LogIdV1>,
    },
    /// For reads that began before the asking node looked which vote it holds, and that is this one.
    ReadIndex {
        held: VoteV1,
    },
    Status,
    Write {
        #[serde(with = "serde_bytes")]
        command: &'a [u8],
    },
    SnapshotBegin {
        vote: VoteV1,
        last_log_id: Option<LogIdV1>,
        membership: StoredMembershipV2,
    },
    SnapshotChunk {
        #[serde(with = "serde_bytes")]
        bytes: &'a [u8],
    },
    SnapshotEnd,
    Found(FoundV1),
    /// Which vote the node holds.
    HeldVote,
    /// What time it is by the cluster's clock.
    Clock,
    /// A change of the members, for the leader.
    Change(ChangeRequest),
    /// On the found lane: a node that has no identity wants to be a member.
    Join(Join),
    /// What is not Raft's business; see [`crate::peer::questions`].
    Ask {
        topic: &'a str,
        #[serde(with = "serde_bytes")]
        question: &'a [u8],
    },
    /// What the node holds at the mark with this log index; see [`crate::store`]'s `verifying`.
    StateHash {
        index: u64,
    },
    /// What the majority holds there, and the node that is asked does not.
    StateDiffers {
        index: u64,
        agreed: DigestV1,
    },
    /// Renews sessions on the leader. The sender read its vote, `held`, after the renewals began.
    RenewSessions {
        held: VoteV1,
        ids: Vec<u64>,
    },
    /// [`RequestV1::Write`] of a request that is traced.
    WriteTraced {
        #[serde(with = "serde_bytes")]
        command: &'a [u8],
        trace_id: u128,
        span_id: u64,
    },
}

/// An answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ResponseV1 {
    Vote(VoteResponseV1),
    Append(AppendResultV1),
    StreamAppend(StreamAppendV1),
    TransferLeader,
    ReadIndex(Result<u64, ReadRefusalV1>),
    Status(Box<StatusV1>),
    Write(Result<WrittenV1, WriteRefusalV1>),
    Snapshot {
        vote: VoteV1,
    },
    Found(FoundAnswerV1),
    /// The request was understood and could not be answered, for this reason.
    Failed(String),
    HeldVote(VoteV1),
    Clock(ClockV1),
    Change(Result<Changed, ChangeRefusal>),
    Join(JoinAnswer),
    /// To [`RequestV1::Ask`].
    Answer(Bytes),
    StateHash(StateHashV1),
    /// The node has taken itself out of service.
    StateDiffers,
    /// Those of them that have ended; `None` when the node does not lead.
    RenewSessions(Option<Vec<u64>>),
    /// The last one on the forward lane: the node stops, and has not taken on what it has not answered.
    Stopped,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VoteRequestV1 {
    vote: VoteV1,
    last_log_id: Option<LogIdV1>,
    leadership_transfer: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VoteResponseV1 {
    vote: VoteV1,
    granted: bool,
    last_log_id: Option<LogIdV1>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendV1<'a> {
    vote: VoteV1,
    prev_log_id: Option<LogIdV1>,
    committed: Option<LogIdV1>,
    #[serde(borrow)]
    entries: Vec<EntryV1<'a>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct EntryV1<'a> {
    log_id: LogIdV1,
    kind: u8,
    #[serde(with = "serde_bytes")]
    body: &'a [u8],
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum AppendResultV1 {
    Success,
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

/// Why a leader did not answer a read index.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReadRefusalV1 {
    /// The node is not the leader; the one that it knows of, by id.
    NotLeader(Option<u64>),
    /// It could not reach a majority in time.
    NoQuorum,
}

/// A write that was applied.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WrittenV1 {
    pub(crate) revision: u64,
    pub(crate) reply: Reply,
    /// Whether it had been applied before, under the same idempotency key.
    pub(crate) replayed: bool,
}

/// Why a forwarded write was not acknowledged.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum WriteRefusalV1 {
    /// Not proposed: the node is not the leader; the one that it knows of, by id.
    NotLeader(Option<u64>),
    /// Not proposed: the data limit is reached.
    StorageFull {
        /// The limit, in bytes.
        data_bytes_max: u64,
    },
    /// Not proposed: too many writes wait.
    Overloaded,
    /// Proposed; whether it was or will be applied is not known.
    OutcomeUnknown(String),
    /// Not proposed: the leader's disk is nearly full.
    DiskLow {
        /// What is free, in bytes.
        free_bytes: u64,
        /// What must be, in bytes.
        free_min: u64,
    },
    /// Not proposed: there is no room for the answer to one more write with an idempotency key.
    AnswersFull {
        /// How many are kept.
        answers: u64,
        /// Milliseconds until the oldest is forgotten.
        ends_in_ms: u64,
    },
    /// Not proposed: the members cannot apply it, or a limit is exceeded.
    Invalid {
        /// What is wrong, such as `then[3].key`.
        field: String,
        /// How, with the limit.
        reason: String,
    },
}

impl From<Written> for WrittenV1 {
    fn from(Written { revision, reply, replayed }: Written) -> Self {
        Self { revision, reply, replayed }
    }
}

impl From<WrittenV1> for Written {
    fn from(WrittenV1 { revision, reply, replayed }: WrittenV1) -> Self {
        Self { revision, reply, replayed }
    }
}

impl From<WriteRefusal> for WriteRefusalV1 {
    fn from(refusal: WriteRefusal) -> Self {
        match refusal {
            WriteRefusal::NotLeader(leader) => Self::NotLeader(leader),
            WriteRefusal::StorageFull { data_bytes_max } => Self::StorageFull { data_bytes_max },
            WriteRefusal::Overloaded => Self::Overloaded,
            WriteRefusal::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            WriteRefusal::DiskLow { free_bytes, free_min } => Self::DiskLow { free_bytes, free_min },
            WriteRefusal::AnswersFull { answers, ends_in_ms } => Self::AnswersFull { answers, ends_in_ms },
            WriteRefusal::Invalid { field, reason } => Self::Invalid { field, reason },
        }
    }
}

impl From<WriteRefusalV1> for WriteRefusal {
    fn from(refusal: WriteRefusalV1) -> Self {
        match refusal {
            WriteRefusalV1::NotLeader(leader) => Self::NotLeader(leader),
            WriteRefusalV1::StorageFull { data_bytes_max } => Self::StorageFull { data_bytes_max },
            WriteRefusalV1::Overloaded => Self::Overloaded,
            WriteRefusalV1::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            WriteRefusalV1::DiskLow { free_bytes, free_min } => Self::DiskLow { free_bytes, free_min },
            WriteRefusalV1::AnswersFull { answers, ends_in_ms } => Self::AnswersFull { answers, ends_in_ms },
            WriteRefusalV1::Invalid { field, reason } => Self::Invalid { field, reason },
        }
    }
}

/// What a node says of itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StatusV1 {
    pub(crate) version: String,
    pub(crate) http: String,
    pub(crate) state: String,
    pub(crate) term: u64,
    pub(crate) last_log_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) keys: u64,
    pub(crate) data_bytes: u64,
    pub(crate) disk_free_bytes: u64,
    pub(crate) state_hash: u64,
}

/// See [`Digest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DigestV1 {
    contents: u64,
    kept: u64,
}

impl From<Digest> for DigestV1 {
    fn from(Digest { contents, kept }: Digest) -> Self {
        Self { contents, kept }
    }
}

impl From<DigestV1> for Digest {
    fn from(DigestV1 { contents, kept }: DigestV1) -> Self {
        Self { contents, kept }
    }
}

/// What a node knows of its state at a mark.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StateHashV1 {
    Hashed(DigestV1),
    /// It is at work on that.
    Hashing,
    /// It has applied no more than this yet.
    Behind {
        applied: u64,
    },
    /// It has no state of that moment, and never will.
    Missed,
    /// It is out of service since it was compared at this log index.
    Quarantined {
        index: u64,
    },
    /// It cannot hash its state, for this reason.
    Failed(String),
}

/// What a node with a blank disk asks; see [`crate::membership::bootstrap`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FoundV1 {
    /// The cluster that it was invited to, by its disk.
    pub(crate) cluster_id: Option<u128>,
    /// The initial members by id, which is the rank of their name.
    pub(crate) members: Vec<(u64, MemberAddressV1)>,
}

/// How a node stands, and what the founder makes of who asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FoundAnswerV1 {
    /// It belongs to no cluster and its `initial_cluster` is the same.
    Blank,
    /// It belongs to this cluster, durably. 0 for who asks without knowing it.
    Member { cluster_id: u128 },
    /// It belongs to no cluster but its `initial_cluster` is another; what it has instead.
    OtherList(String),
    /// The asking node may write down that it is invited, and ask again.
    Invited { cluster_id: u128 },
    /// The asking node has joined, by the founder's disk.
    Admitted { cluster_id: u128 },
    /// The asking node had joined, and has lost its disk since. The id is 0, as in [`Self::Member`].
    Lost { cluster_id: u128 },
    /// It belongs to a cluster that was formed with other members than the asking node has. The id is 0, as above.
    FormedWith { cluster_id: u128, members: String },
    /// It created its cluster by a restore or recovery, and empty nodes should join it.
    Restored,
}

impl FoundAnswerV1 {
    /// Whether it says that there is a cluster.
    pub(crate) fn tells_of_a_cluster(&self) -> bool {
        !matches!(self, Self::Blank | Self::OtherList(_))
    }
}

impl VoteRequestV1 {
    /// What is asked for.
    pub(crate) fn vote(&self) -> VoteV1 {
        self.vote
    }
}

impl From<VoteRequest<TypeConfig>> for VoteRequestV1 {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer,
        }
    }
}

impl From<VoteRequestV1> for VoteRequest<TypeConfig> {
    fn from(request: VoteRequestV1) -> Self {
        Self {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer,
        }
    }
}

impl VoteResponseV1 {
    /// What the node that answers holds.
    pub(crate) fn vote(&self) -> VoteV1 {
        self.vote
    }
}

impl From<VoteResponse<TypeConfig>> for VoteResponseV1 {
    fn from(response: VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteResponseV1> for VoteResponse<TypeConfig> {
    fn from(response: VoteResponseV1) -> Self {
        Self {
            vote: response.vote.into(),
            vote_granted: response.granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

impl RequestV1<'_> {
    /// The first version of the protocol that knows it.
    pub(crate) fn version(&self) -> u16 {
        match self {
            Self::Vote(_)
            | Self::PreVote(_)
            | Self::Append(_)
            | Self::TransferLeader { .. }
            | Self::ReadIndex { .. }
            | Self::Status
            | Self::Write { .. }
            | Self::SnapshotBegin { .. }
            | Self::SnapshotChunk { .. }
            | Self::SnapshotEnd
            | Self::Found(_)
            | Self::HeldVote
            | Self::Clock
            | Self::Change(_)
            | Self::Join(_)
            | Self::Ask { .. }
            | Self::StateHash { .. }
            | Self::StateDiffers { .. }
            | Self::RenewSessions { .. }
            | Self::WriteTraced { .. } => VERSION_OLDEST,
        }
    }

    /// Encodes `request` as one frame; bodies of entries are copied once, into the frame.
    pub(crate) fn append_frame(id: u64, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<Bytes> {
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
        crate::peer::frame::encode("append", id, &RequestV1::Append(append))
    }
}

impl AppendV1<'_> {
    /// The vote that makes the sender a leader.
    pub(crate) fn vote(&self) -> VoteV1 {
        self.vote
    }

    /// openraft's form. Every entry gets memory of its own: an entry that lives long must not keep
    /// the frame of a hundred others alive.
    ///
    /// # Errors
    /// `InvalidData` for entries that do not follow each other, which openraft takes for impossible, or are none.
    pub(crate) fn into_request(self) -> io::Result<AppendEntriesRequest<TypeConfig>> {
        let mut entries = Vec::with_capacity(self.entries.len());
        let mut before = self.prev_log_id;
        for entry in self.entries {
            let (index, term) = before.map_or((Some(0), 0), |id| (id.index.checked_add(1), id.term));
            let LogIdV1 { term: own_term, index: own_index } = entry.log_id;
            if Some(own_index) != index || !(term..=self.vote.term).contains(&own_term) {
                let message = format!("entry {own_index} of term {own_term} does not follow {before:?}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            before = Some(entry.log_id);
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

impl From<AppendEntriesResponse<TypeConfig>> for AppendResultV1 {
    fn from(response: AppendEntriesResponse<TypeConfig>) -> Self {
        match response {
            AppendEntriesResponse::Success => Self::Success,
            AppendEntriesResponse::PartialSuccess(id) => Self::PartialSuccess(id.map(Into::into)),
            AppendEntriesResponse::Conflict => Self::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<AppendResultV1> for AppendEntriesResponse<TypeConfig> {
    fn from(result: AppendResultV1) -> Self {
        match result {
            AppendResultV1::Success => Self::Success,
            AppendResultV1::PartialSuccess(id) => Self::PartialSuccess(id.map(Into::into)),
            AppendResultV1::Conflict => Self::Conflict,
            AppendResultV1::HigherVote(vote) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<StreamAppendResult<TypeConfig>> for StreamAppendV1 {
    fn from(result: StreamAppendResult<TypeConfig>) -> Self {
        match result {
            Ok(id) => Self::Matched(id.map(Into::into)),
            Err(StreamAppendError::Conflict(id)) => Self::Conflict(id.into()),
            Err(StreamAppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<StreamAppendV1> for StreamAppendResult<TypeConfig> {
    fn from(result: StreamAppendV1) -> Self {
        match result {
            StreamAppendV1::Matched(id) => Ok(id.map(Into::into)),
            StreamAppendV1::Conflict(id) => Err(StreamAppendError::Conflict(id.into())),
            StreamAppendV1::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote.into())),
        }
    }
}

/// The request to hand leadership over, as openraft wants it.
pub(crate) fn transfer_request(
    from: VoteV1,
    to: u64,
    last_log_id: Option<LogIdV1>,
) -> TransferLeaderRequest<TypeConfig> {
    TransferLeaderRequest::new(from.into(), to, last_log_id.map(Into::into))
}

/// What a snapshot covers, as openraft wants it.
pub(crate) fn snapshot_meta(
    last_log_id: Option<LogIdV1>,
    membership: StoredMembershipV2,
) -> Result<SnapshotMeta, CodecError> {
    Ok(SnapshotMeta { last_log_id: last_log_id.map(Into::into), last_membership: membership.try_into()? })
}

#[cfg(test)]
mod tests;
