//! The replicated store: Raft over TCP, with an on-disk log, an in-memory key index that is
//! checkpointed to sled, and value files for history and large values.
//!
//! **Design.** openraft implements consensus. This crate provides it with a log that uses group
//! commit, a state machine built on immutable maps, and a transport with one connection per
//! purpose. [`RaftStore`] is the interface to the rest of the node.
//!
//! **Layers.** [`hearthdb_state`] is the state machine, [`hearthdb_storage`] stores it, and [`hearthdb_io`]
//! has their files and threads. Callers import the types of those crates from them. In this crate,
//! each module imports only those listed above it.
//!
//! | Module | Contents |
//! |---|---|
//! | `clock` | the cluster clock and view freshness |
//! | `messages` | the requests and results of membership changes |
//! | `transport` | peer connections: TLS, handshake, framing and RPC messages |
//! | `consensus` | the openraft adapters, proposal batching and the read index |
//! | `membership` | bootstrap, join, reconfiguration and autopilot |
//! | `policy_follower` | the access policy on a node that is not a member |
//! | `uplink` | the admin requests between such a node and the members |
//! | `store` | the [`RaftStore`] facade, its RPC server and its background tasks |
//! | `recovery` | offline restore, recovery from a survivor, and rejoin |
//!
//! **Write path.** [`RaftStore::write`] encodes the command once and passes it to the leader, either
//! locally or over the forwarding connection. The leader timestamps it and proposes it, in one entry
//! with all concurrent commands. openraft appends the entry to the log, and the leader's fdatasync
//! overlaps with those of the followers. Once a majority has the entry on disk, every node applies
//! it and publishes a new view, and the leader responds.
//!
//! **Read path.** [`RaftStore::linearizable_view`] requests a read index from the leader, batched with
//! all concurrent reads. It waits until this node has applied that index and then returns the
//! published view, without locking or copying. [`RaftStore::read_value`] fetches a large value, and
//! [`RaftStore::range`] reads the past.
//!
//! **Watch path.** Every change is appended to the value log. Once it is visible in the published
//! view, it wakes the watchers of its key. Each [`Watcher`](hearthdb_state::watch::watcher::Watcher) reads the history from its own
//! position, in memory or on disk.
//!
//! **Invariants** (each is restated next to the code that maintains it).
//! 1. No write is acknowledged before it is on disk on a majority of voters.
//! 2. A linearizable read never returns a value older than any write acknowledged before it began.
//! 3. Applying an entry is deterministic. Time is a field of the command, set by the leader.
//! 4. A log entry is purged only after a durable checkpoint includes it.
//! 5. Every queue, batch, cache and stream is bounded.
//! 6. A failed write or fsync of the Raft log or the value log is never retried. The node stops.
//! 7. Corrupt data is never served. A node whose log or checkpoint is corrupt at startup takes no
//!    part in Raft until it has replaced that data.
//!
//! **Boxed futures.** An `async fn` is compiled in every crate that awaits it, at the optimisation
//! level of that crate. Large functions that are called rarely return a boxed future instead.
//!
//! **Non-goals.** This crate contains no HTTP code. It does not use leader leases for reads,
//! so their correctness does not depend on clocks.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests change files from outside"))]

mod clock;
mod consensus;
mod membership;
mod messages;
mod policy_follower;
mod recovery;
#[cfg(test)]
#[cfg(feature = "simulation")]
mod simulation;
mod store;
#[cfg(test)]
#[path = "../testing/mod.rs"]
mod testing;
mod transport;
mod uplink;

pub use clock::anchor::DOWNTIME_MAX;
pub use clock::shift::ClockShift;
pub use membership::application::Application;
pub use membership::bootstrap::policy::{BootstrapError, BootstrapPolicy};
pub use membership::cluster_id::ClusterOrigin;
pub use membership::reconfiguration::MembershipOptions;
pub use messages::member_change::{
    Change as MemberChange, ChangeMode, ChangeOutcome, ChangeRequest, MemberSummary, quorum,
};
pub use messages::member_change_error::{ChangeError, Risk};
pub use policy_follower::PolicyFollower;
pub use recovery::error::RecoveryError;
pub use recovery::foreign::{ForeignState, restore_foreign};
pub use recovery::new_cluster::NewCluster;
pub use recovery::rejoin::{rejoin, rejoin_if_removed};
pub use recovery::restore::restore;
pub use recovery::selection::{RestoreCounts, RestorePolicy, RevisionPolicy, TokenPolicy};
pub use recovery::survivor::{SurvivingNode, SurvivingState};
pub use store::RaftStore;
pub use store::api::history::HistoryClock;
pub use store::errors::{CloseError, OpenError, ReadError, WatchError, WriteError};
pub use store::leadership_transfer::TRANSFER_TIMEOUT;
pub use store::options::StoreOptions;
pub use store::status::{
    ClusterStatus, MemberReport, MemberStatus, NodeStatus, QuotaUsage, RepairReport,
};
pub use store::verification::verdict::{Finding, Verification, VerifiedMember};
pub use transport::handshake::message::HandshakeRejection;
pub use transport::rpc::admin::AdminDispatcher;
pub use transport::rpc::attached::AttachedNode;
pub use transport::rpc::topic::{Encoding, Topic};
pub use transport::socket::tls::{PeerCredentials, PeerSecurity, SECRET_CHARS_MIN};
pub use uplink::Uplink;
