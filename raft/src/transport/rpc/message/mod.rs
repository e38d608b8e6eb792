//! The requests and responses of the peer protocol. The submodules have their payloads.
//!
//! Released layouts are frozen: a variant is encoded by its position, so new ones go at the end. A new
//! request also needs its version in [`RequestV1::min_protocol_version`].

mod bootstrap;
mod election;
mod forward;
mod replication;
mod report;

use bytes::Bytes;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::membership_codec::StoredMembershipV2;
use serde::{Deserialize, Serialize};

use crate::clock::cluster_clock::ClockV1;
use crate::messages::join::{JoinRequest, JoinResponse};
use crate::messages::member_change::{ChangeOutcome, ChangeRequest};
use crate::messages::member_change_error::ChangeError;
use crate::transport::handshake::message::PROTOCOL_VERSION_MIN;

pub(crate) use crate::transport::rpc::message::bootstrap::{
    ApplicationV1, BootstrapRequestV1, BootstrapResponseV1, PolicyV1, PrecedenceV1,
};
pub(crate) use crate::transport::rpc::message::election::{
    VoteRequestV1, VoteResponseV1, transfer_leader_request,
};
pub(crate) use crate::transport::rpc::message::forward::{
    ReadRejectionV1, WriteOutcomeV1, WriteRejectionV1,
};
pub(crate) use crate::transport::rpc::message::replication::{
    AppendResultV1, AppendV1, StreamAppendV1, snapshot_meta,
};
pub(crate) use crate::transport::rpc::message::report::{
    CapacityV1, CapacityV2, ConnectivityV1, CoverageV1, DigestV1, LogSampleV1, StateHashV1,
    StatusV1,
};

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
    /// the bootstrap channel.
    ClaimMember {
        name: &'a str,
    },
    /// Tells a member that `caller`, a node of an older cluster, has claimed a member. Sent on the
    /// bootstrap channel.
    Superseded {
        caller: &'a str,
    },
    /// Asks whether the node's log contradicts the caller's.
    CompareLog(LogSampleV1),
    /// Requests the paths of the node's `aside-*` directories.
    AsideDirectories,
    /// Requests the node's application, also on the bootstrap channel.
    Application,
    /// Requests the current access policy, unless it has this digest. Sent on the bootstrap channel,
    /// any number of times.
    Policy {
        known_digest: u64,
    },
    /// A [`RequestV1::ClaimMember`] with the name of the caller's application.
    ClaimApplicationMember {
        name: &'a str,
        application: &'a str,
    },
    /// A [`RequestV1::Capacity`] for the newer report. Since protocol version 17.
    CapacityV2,
    /// A [`RequestV1::WriteTraced`] with the trace's `tracestate`. Since protocol version 17.
    WriteTracedV2 {
        #[serde(with = "serde_bytes")]
        command: &'a [u8],
        trace_id: u128,
        span_id: u64,
        state: &'a str,
    },
    /// A [`RequestV1::ReadIndex`] that does not wait for the removal of expired keys. Since protocol version 18.
    UngatedReadIndex {
        sender_vote: VoteV1,
    },
}

impl RequestV1<'_> {
    /// Returns the first protocol version that supports this request.
    pub(crate) fn min_protocol_version(&self) -> u16 {
        match self {
            Self::CapacityV2 | Self::WriteTracedV2 { .. } => 17,
            Self::UngatedReadIndex { .. } => 18,
            _ => PROTOCOL_VERSION_MIN,
        }
    }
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
    CapacityV2(CapacityV2),
}

#[cfg(test)]
mod tests;
