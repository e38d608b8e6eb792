//! Peer protocol messages: their frozen wire layouts, and conversions to and from openraft's types.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use hearth_state::codec::CodecError;
use hearth_state::command::key::Key;
use hearth_state::command::reply::Reply;
use hearth_state::types::id_codec::{LogIdV1, VoteV1};
use hearth_state::types::join_message::{JoinRequest, JoinResponse};
use hearth_state::types::member_change::{ChangeOutcome, ChangeRequest};
use hearth_state::types::member_change_error::ChangeError;
use hearth_state::types::membership_codec::{MemberAddressV1, StoredMembershipV2};
use hearth_state::types::payload_codec::{payload_from_parts, payload_parts};
use hearth_state::types::raft::{Entry, SnapshotMeta, TypeConfig};
use hearth_state::types::write_outcome::{CommittedWrite, ProposeError};
use hearth_storage::hash_check::StateDigest;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::clock::cluster_clock::ClockV1;
use crate::transport::handshake::message::PROTOCOL_VERSION_MIN;

/// The field with which [`ProposeError::Unreadable`] is sent as [`WriteRejectionV1::Invalid`], which
/// every protocol version understands.
const UNREADABLE_FIELD: &str = "stored value";

/// A request to a peer. Slices borrow from the frame.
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
    /// Requests a read index. The sender read `sender_vote` after the reads began.
    ReadIndex {
        sender_vote: VoteV1,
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
    Bootstrap(BootstrapRequestV1),
    /// Requests the node's current vote.
    CurrentVote,
    /// Requests the time on the cluster clock.
    Clock,
    /// A membership change, sent to the leader.
    Change(ChangeRequest),
    /// A join request from a node without an identity, sent on the bootstrap channel.
    Join(JoinRequest),
    /// An application-level request that does not involve Raft. See
    /// [`crate::transport::rpc::admin`].
    Admin {
        topic: &'a str,
        #[serde(with = "serde_bytes")]
        payload: &'a [u8],
    },
    /// Requests the node's state hash at the hash-check entry with this log index.
    StateHash {
        index: u64,
    },
    /// Reports that the recipient's state hash at `index` differs from `agreed`, the hash of the
    /// majority.
    StateDiffers {
        index: u64,
        agreed: DigestV1,
    },
    /// Renews sessions on the leader. The sender read `sender_vote` after the renewals began.
    RenewSessions {
        sender_vote: VoteV1,
        ids: Vec<u64>,
    },
    /// A [`RequestV1::Write`] that carries trace context.
    WriteTraced {
        #[serde(with = "serde_bytes")]
        command: &'a [u8],
        trace_id: u128,
        span_id: u64,
    },
    /// The manifest of the checkpoint that [`RequestV1::SnapshotBegin`] announced. See
    /// [`crate::consensus::snapshot_sender`].
    SnapshotManifest {
        #[serde(with = "serde_bytes")]
        bytes: &'a [u8],
    },
    /// Requests the remaining TTL of a session from the leader.
    SessionTimeLeft {
        id: u64,
    },
    /// Requests the node's capacity report.
    Capacity,
    /// Requests a checkpoint that includes log index `index_min`, on the snapshot channel. The
    /// response is `Failed`, or `CurrentVote` followed by a snapshot transfer to the caller.
    FetchCheckpoint {
        index_min: u64,
    },
    /// Requests the node's connectivity report.
    Connectivity,
    /// Tells a node of another cluster that it has the address of this member of the caller's. Sent on
    /// the bootstrap channel, since protocol version 13.
    ClaimMember {
        name: &'a str,
    },
    /// Tells a member that `caller`, a node of an older cluster, has claimed a member. Sent on the
    /// bootstrap channel, since protocol version 13.
    Superseded {
        caller: &'a str,
    },
    /// Asks whether the node's log contradicts the caller's. Since protocol version 13.
    CompareLog(LogSampleV1),
    /// Requests the paths of the node's `aside-*` directories. Since protocol version 13.
    AsideDirectories,
    /// Requests the node's application, also on the bootstrap channel. Since protocol version 13.
    Application,
    /// Requests the current access policy, unless it has this digest. Sent on the bootstrap channel,
    /// any number of times, since protocol version 13.
    Policy {
        known_digest: u64,
    },
}

/// The access policy after a linearizable read. See [`crate::policy_follower`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PolicyV1 {
    pub(crate) cluster_id: u128,
    /// See [`ApplicationV1::required_name`].
    pub(crate) application: Option<String>,
    pub(crate) clock_ms: u64,
    /// The peer addresses of the members.
    pub(crate) peers: Vec<String>,
    /// The sum of the hashes of the records, so 0 for an empty policy.
    pub(crate) digest: u64,
    /// The internal keys and their values, or `None` if the caller has them.
    pub(crate) records: Option<Vec<(Key, Bytes)>>,
}

/// The application of a node. See [`crate::membership::application`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ApplicationV1 {
    pub(crate) name: String,
    pub(crate) version: String,
    /// The name in the node's replicated state.
    pub(crate) recorded: Option<String>,
}

impl ApplicationV1 {
    /// Returns the name that a new node must accept.
    pub(crate) fn required_name(&self) -> &str {
        self.recorded.as_ref().unwrap_or(&self.name)
    }
}

/// Entries that identify the history of a log. See [`crate::consensus::history_check`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LogSampleV1 {
    pub(crate) committed: LogIdV1,
    /// The last committed entry with commands and the last of all, each with its XXH3 hash.
    pub(crate) entries: [Option<(LogIdV1, u64)>; 2],
}

/// A response from a peer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ResponseV1 {
    Vote(VoteResponseV1),
    Append(AppendResultV1),
    StreamAppend(StreamAppendV1),
    TransferLeader,
    ReadIndex(Result<u64, ReadRejectionV1>),
    Status(Box<StatusV1>),
    Write(Result<WriteOutcomeV1, WriteRejectionV1>),
    Snapshot {
        vote: VoteV1,
    },
    Bootstrap(BootstrapResponseV1),
    /// The request was valid but failed for the given reason.
    Failed(String),
    CurrentVote(VoteV1),
    Clock(ClockV1),
    Change(Result<ChangeOutcome, ChangeError>),
    Join(JoinResponse),
    /// The response to [`RequestV1::Admin`].
    Admin(Bytes),
    StateHash(StateHashV1),
    /// The node has quarantined itself.
    StateDiffers,
    /// IDs of the requested sessions that no longer exist, or `None` if the node is not the leader.
    RenewSessions(Option<Vec<u64>>),
    /// The final response on the forward channel. The node is shutting down and has not accepted
    /// any request that it did not respond to.
    Stopped,
    /// For each file of a snapshot, the number of bytes that the node already has.
    SnapshotOffsets(Vec<u64>),
    /// The file at this position of a snapshot did not match its hash.
    SnapshotFileMismatch {
        index: u64,
    },
    /// The remaining TTL in milliseconds, or `None` if the session does not exist.
    SessionTimeLeft(Option<u64>),
    Capacity(CapacityV1),
    Connectivity(ConnectivityV1),
    /// The response to [`RequestV1::ClaimMember`] and [`RequestV1::Superseded`].
    Precedence(PrecedenceV1),
    /// A log index at which the logs differ, if any.
    CompareLog(Option<u64>),
    AsideDirectories(Vec<String>),
    Application(ApplicationV1),
    Policy(Box<PolicyV1>),
}

/// A node's reaction to an older cluster. See [`crate::store::background::superseded`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PrecedenceV1 {
    /// The node stops.
    Yields,
    /// The conditions for stopping are not met.
    Continues,
    /// An operator has confirmed the node's cluster.
    Confirmed,
}

/// The connectivity report of a member. See [`crate::transport::peers::connectivity`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ConnectivityV1 {
    /// The member and the others that respond to it.
    pub(crate) reached: BTreeSet<u64>,
    /// Those of them that also reach the member.
    pub(crate) connected: BTreeSet<u64>,
    pub(crate) coverage: CoverageV1,
    /// Whether the member may campaign, and would keep the leadership.
    pub(crate) can_lead: bool,
}

/// The numbers of voters that would serve if a member were the leader, in order of importance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CoverageV1 {
    /// The other voters that share a pairwise connected majority with the member.
    pub(crate) majority_voters: u64,
    pub(crate) voters: u64,
}

/// The capacity report of a member. See [`crate::consensus::capacity`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CapacityV1 {
    pub(crate) disk_free_bytes: u64,
    /// The member's `storage.disk_free_min`.
    pub(crate) disk_free_min: u64,
    /// The member's `storage.data_bytes_max`.
    pub(crate) data_bytes_max: u64,
    /// The member's `storage.memory_bytes_max`.
    pub(crate) memory_bytes_max: u64,
    pub(crate) applied_index: u64,
    /// Whether the member would accept writes if it were the leader.
    pub(crate) can_lead: bool,
    /// The member's last log index, if only a later snapshot can bring it up to date.
    pub(crate) needs_snapshot_after: Option<u64>,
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

/// The reason why a read index request failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReadRejectionV1 {
    /// The node is not the leader. Contains the leader's ID if known.
    NotLeader(Option<u64>),
    /// The leader could not reach a quorum in time.
    NoQuorum,
}

/// The result of an applied write.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WriteOutcomeV1 {
    pub(crate) revision: u64,
    pub(crate) reply: Reply,
    /// Whether the write had already been applied under the same idempotency key.
    pub(crate) replayed: bool,
}

/// The reason why a forwarded write was not acknowledged.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum WriteRejectionV1 {
    /// Not proposed: the node is not the leader. Contains the leader's ID if known.
    NotLeader(Option<u64>),
    /// Not proposed: the data limit has been reached.
    StorageFull {
        /// The limit, in bytes.
        data_bytes_max: u64,
    },
    /// Not proposed: too many writes are pending.
    Overloaded,
    /// Proposed, but it is unknown whether the write was or will be applied.
    OutcomeUnknown(String),
    /// Not proposed: no quorum has enough disk space.
    DiskLow {
        /// Free space, in bytes.
        free_bytes: u64,
        /// Minimum required free space, in bytes.
        free_min: u64,
    },
    /// Not proposed: the idempotency table is full.
    IdempotencyTableFull {
        /// Number of cached responses.
        cached_responses: u64,
        /// Milliseconds until the oldest cached response expires.
        expires_in_ms: u64,
    },
    /// Not proposed: the members cannot apply the write, or it exceeds a limit.
    Invalid {
        /// The invalid field, such as `then[3].key`.
        field: String,
        /// Description of the problem, including any limit.
        reason: String,
    },
    /// Not proposed: the memory quota has been reached.
    MemoryFull {
        /// The limit, in bytes.
        memory_bytes_max: u64,
    },
}

impl From<CommittedWrite> for WriteOutcomeV1 {
    fn from(CommittedWrite { revision, reply, replayed }: CommittedWrite) -> Self {
        Self { revision, reply, replayed }
    }
}

impl From<WriteOutcomeV1> for CommittedWrite {
    fn from(WriteOutcomeV1 { revision, reply, replayed }: WriteOutcomeV1) -> Self {
        Self { revision, reply, replayed }
    }
}

impl From<ProposeError> for WriteRejectionV1 {
    fn from(rejection: ProposeError) -> Self {
        match rejection {
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::StorageFull { data_bytes_max } => Self::StorageFull { data_bytes_max },
            ProposeError::MemoryFull { memory_bytes_max } => Self::MemoryFull { memory_bytes_max },
            ProposeError::Overloaded => Self::Overloaded,
            ProposeError::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            ProposeError::LowDiskSpace { free_bytes, free_min } => {
                Self::DiskLow { free_bytes, free_min }
            }
            ProposeError::IdempotencyTableFull { cached_responses, expires_in_ms } => {
                Self::IdempotencyTableFull { cached_responses, expires_in_ms }
            }
            ProposeError::Unreadable(reason) => {
                Self::Invalid { field: UNREADABLE_FIELD.to_owned(), reason }
            }
            ProposeError::Invalid { field, reason } => Self::Invalid { field, reason },
        }
    }
}

impl From<WriteRejectionV1> for ProposeError {
    fn from(rejection: WriteRejectionV1) -> Self {
        match rejection {
            WriteRejectionV1::NotLeader(leader) => Self::NotLeader(leader),
            WriteRejectionV1::StorageFull { data_bytes_max } => {
                Self::StorageFull { data_bytes_max }
            }
            WriteRejectionV1::MemoryFull { memory_bytes_max } => {
                Self::MemoryFull { memory_bytes_max }
            }
            WriteRejectionV1::Overloaded => Self::Overloaded,
            WriteRejectionV1::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            WriteRejectionV1::DiskLow { free_bytes, free_min } => {
                Self::LowDiskSpace { free_bytes, free_min }
            }
            WriteRejectionV1::IdempotencyTableFull { cached_responses, expires_in_ms } => {
                Self::IdempotencyTableFull { cached_responses, expires_in_ms }
            }
            WriteRejectionV1::Invalid { field, reason } if field == UNREADABLE_FIELD => {
                Self::Unreadable(reason)
            }
            WriteRejectionV1::Invalid { field, reason } => Self::Invalid { field, reason },
        }
    }
}

/// A node's self-reported status.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StatusV1 {
    pub(crate) version: String,
    pub(crate) http: String,
    pub(crate) state: String,
    pub(crate) term: u64,
    pub(crate) last_log_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) revision: u64,
    pub(crate) keys: u64,
    pub(crate) data_bytes: u64,
    pub(crate) disk_free_bytes: u64,
    pub(crate) state_hash: u64,
}

/// The wire form of [`StateDigest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DigestV1 {
    recomputed: u64,
    incremental: u64,
}

impl From<StateDigest> for DigestV1 {
    fn from(StateDigest { recomputed, incremental }: StateDigest) -> Self {
        Self { recomputed, incremental }
    }
}

impl From<DigestV1> for StateDigest {
    fn from(DigestV1 { recomputed, incremental }: DigestV1) -> Self {
        Self { recomputed, incremental }
    }
}

/// The status of a node's state hash at a hash-check entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StateHashV1 {
    Hashed(DigestV1),
    /// The hash is being computed.
    Hashing,
    /// The node has not reached the requested index. It has applied entries up to `applied`.
    Behind {
        applied: u64,
    },
    /// The node does not have the state at that index, and never will.
    Missed,
    /// The node is quarantined, for the given reason.
    Quarantined(String),
    /// The node cannot hash its state, for the given reason.
    Failed(String),
}

/// A bootstrap request from an empty node. See [`crate::membership::bootstrap`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapRequestV1 {
    /// ID of the cluster whose invitation the node has persisted, if any.
    pub(crate) cluster_id: Option<u128>,
    /// The initial members, with IDs assigned in name order.
    pub(crate) members: Vec<(u64, MemberAddressV1)>,
}

/// The responder's bootstrap status, or the bootstrap node's decision about the caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BootstrapResponseV1 {
    /// The responder belongs to no cluster and has the same `initial_cluster`.
    Empty,
    /// The responder durably belongs to this cluster. The cluster ID is reported as 0 unless the
    /// caller already knew it.
    Member { cluster_id: u128 },
    /// The responder belongs to no cluster but has a different `initial_cluster`, given here.
    ListMismatch(String),
    /// The caller should persist this invitation and send another request.
    Invited { cluster_id: u128 },
    /// The bootstrap node has durably recorded that the caller joined.
    Admitted { cluster_id: u128 },
    /// The caller joined the cluster earlier and has since lost its data. The cluster ID may be 0,
    /// as in [`Self::Member`].
    Lost { cluster_id: u128 },
    /// The responder's cluster was bootstrapped with a member list that differs from the caller's.
    /// `members` is that list or, since protocol version 13, the current one.
    /// The cluster ID may be 0, as in [`Self::Member`].
    FormedWith { cluster_id: u128, members: String },
    /// The responder created its cluster by a restore or recovery, and empty nodes should join it.
    /// Sent only before protocol version 13.
    Restored,
}

impl BootstrapResponseV1 {
    /// Returns whether the response indicates that a cluster exists.
    pub(crate) fn indicates_existing_cluster(&self) -> bool {
        !matches!(self, Self::Empty | Self::ListMismatch(_))
    }
}

impl VoteRequestV1 {
    /// Returns the vote that the candidate requests.
    pub(crate) fn vote(&self) -> VoteV1 {
        self.vote
    }

    /// Builds openraft's request for a voter that holds `current_vote`.
    ///
    /// The message does not name the leader that authorised a transfer, so any transfer overrides
    /// the lease of the voter's leader. This is safe because no read relies on that lease.
    pub(crate) fn into_request(self, current_vote: VoteV1) -> VoteRequest<TypeConfig> {
        let leader = VoteV1 { committed: true, ..current_vote };
        VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last_log_id.map(Into::into),
            leadership_transfer_from: self.leadership_transfer.then(|| leader.into()),
        }
    }
}

impl From<VoteRequest<TypeConfig>> for VoteRequestV1 {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteResponseV1 {
    /// Returns the responder's current vote.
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
    /// Returns the first protocol version that supports this request.
    pub(crate) fn min_protocol_version(&self) -> u16 {
        match self {
            Self::Vote(_)
            | Self::PreVote(_)
            | Self::Append(_)
            | Self::TransferLeader { .. }
            | Self::ReadIndex { .. }
            | Self::Status
            | Self::Write { .. }
            | Self::SnapshotBegin { .. }
            | Self::SnapshotManifest { .. }
            | Self::SnapshotChunk { .. }
            | Self::SnapshotEnd
            | Self::Bootstrap(_)
            | Self::CurrentVote
            | Self::Clock
            | Self::Change(_)
            | Self::Join(_)
            | Self::Admin { .. }
            | Self::StateHash { .. }
            | Self::StateDiffers { .. }
            | Self::RenewSessions { .. }
            | Self::SessionTimeLeft { .. }
            | Self::WriteTraced { .. }
            | Self::Capacity
            | Self::FetchCheckpoint { .. }
            | Self::Connectivity => PROTOCOL_VERSION_MIN,
            Self::ClaimMember { .. }
            | Self::Superseded { .. }
            | Self::CompareLog(_)
            | Self::AsideDirectories
            | Self::Application
            | Self::Policy { .. } => 13,
        }
    }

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

/// Builds openraft's leadership transfer request.
pub(crate) fn transfer_leader_request(
    from: VoteV1,
    to: u64,
    last_log_id: Option<LogIdV1>,
) -> TransferLeaderRequest<TypeConfig> {
    TransferLeaderRequest::new(from.into(), to, last_log_id.map(Into::into))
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

#[cfg(test)]
mod tests;
