//! openraft's type configuration, and type aliases that all layers share.

use crate::command::batch::CommandBatch;
use crate::types::member::Member;
use crate::types::write_outcome::ProposeResult;

/// Hearth's type configuration for openraft.
///
/// Uses standard Raft with at most one leader per term, so a log ID is (term, index). Implemented
/// by hand because `declare_raft_types!` cannot set the responder.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = CommandBatch;
    /// One result per command, in order. Empty for a blank or membership entry.
    type R = Vec<ProposeResult>;
    type NodeId = u64;
    type Node = Member;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Member>;
    type Payload = openraft::EntryPayload<CommandBatch, Membership>;
    type Entry = openraft::Entry<
        <Self::LeaderId as openraft::vote::RaftLeaderId>::Committed,
        openraft::EntryPayload<CommandBatch, Membership>,
    >;
    type AsyncRuntime = crate::types::runtime::Runtime;
    type Responder<T>
        = crate::types::raft::Responder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::AnyError;
}

/// Identifies a log entry: the term of the leader that proposed it, and its log index.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A vote: term, node, and whether a quorum granted it.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// One log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// Payload of a log entry: blank, a batch of commands, or a membership.
pub type Payload = openraft::alias::PayloadOf<TypeConfig>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, Member>;
/// A membership and the ID of the log entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// Last log ID and membership of a snapshot.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// Responder for openraft that calls a closure, so that a result is delivered without a task
/// waiting for it. It runs on the apply task and must not block.
pub struct Responder<T>(pub Box<dyn FnOnce(T) + Send>);

impl<T: Send + 'static> openraft::raft::responder::Responder<TypeConfig, T> for Responder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
