//! The replicated store: Raft over TCP, with an on-disk log, an in-memory key index that is
//! checkpointed to sled, and value files for history and large values.
//!
//! **Design.** openraft implements consensus. This crate provides it with a log that uses group
//! commit, a state machine built on immutable maps, and a transport with one connection per
//! purpose. [`RaftStore`] is the interface to the rest of the node.
//!
//! **Layers.** [`hearthdb_state`] is the state machine, and [`hearthdb_storage`] stores it. In this
//! crate, each module imports only those listed above it.
//!
//! | Module | Contents |
//! |---|---|
//! | `clock` | the cluster clock and view freshness |
//! | `transport` | peer connections: TLS, handshake, framing and RPC messages |
//! | `consensus` | the openraft adapters, proposal batching and the read index |
//! | `membership` | bootstrap, join, reconfiguration and autopilot |
//! | `policy_follower` | the access policy on a node that is not a member |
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
//! view, it wakes the watchers of its key. Each [`Watcher`] reads the history from its own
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

pub use clock::anchor::DOWNTIME_MAX;
pub use clock::shift::ClockShift;
pub use hearthdb_io::threads::yielding::yield_to_others;
pub use hearthdb_model::backup::BackupHeader;
pub use hearthdb_state::command::accounts::{
    ACCOUNT_NAME_BYTES_MAX, Accounts, Permission, ROOT_ROLE, User,
};
pub use hearthdb_state::command::context::{FENCES_MAX, Fence, WriteContext, principal_share};
pub use hearthdb_state::command::index::IndexViolation;
pub use hearthdb_state::command::key::{INTERNAL_KEY_PREFIX, Key, KeyRange};
pub use hearthdb_state::command::nesting::TXN_DEPTH_MAX;
pub use hearthdb_state::command::once_key::{UserHash, once_key, user_of};
pub use hearthdb_state::command::op::{
    AGE_YEARS_MAX, AddOptions, Attachment, CACHED_READ_BYTES_MAX, Condition, EXPIRE_KEYS_MAX,
    Expiry, IMPORT_KEYS_MAX, IdempotencyKey, LARGE_TXN_READ_BYTES_MAX, LARGE_VALUE_BYTES_MAX,
    LOCK_PERMITS_MAX, LOCK_VALUE_BYTES_MAX, Op, PREFIX_KEYS_MAX, Precondition, Predicate,
    SESSION_KEYS_MAX, SESSION_METADATA_BYTES_MAX, SESSION_TTL_MS, SESSION_TTL_MS_MAX, SESSIONS_MAX,
    TXN_OPS_MAX, TXN_READ_BYTES_MAX, TXN_TOTAL_OPS_MAX, Txn, TxnOp, is_valid_session_id,
};
pub use hearthdb_state::command::principal::{APPLICATION_PRINCIPAL, Grant, Principal, Submitter};
pub use hearthdb_state::command::query::{
    Comparison, ENTRY_OVERHEAD_BYTES, KeyValue, Operand, Operator, RangeQuery, RangeResult, SortKey,
};
pub use hearthdb_state::command::reply::{
    Rejection, Reply, SessionError, TxnError, TxnReply, TxnResult, TxnValue,
};
pub use hearthdb_state::mvcc::key_history::{KeyChange, KeyOutcome};
pub use hearthdb_state::mvcc::range::{CommonPrefix, RangePage, RangeRequest, Rollup};
pub use hearthdb_state::mvcc::transactions::{
    ChangeOutline, ChangeScan, Effect, REVERT_KEY, Transaction,
};
pub use hearthdb_state::state::ages::AgeList;
pub use hearthdb_state::state::auth::StoredToken;
pub use hearthdb_state::state::contents::{State, View};
pub use hearthdb_state::state::event::{Change, Event, EventId};
pub use hearthdb_state::state::history::Removal;
pub use hearthdb_state::state::indexes::query::{IndexState, IndexStatus};
pub use hearthdb_state::state::key_index::{KeyIndex, KeyIter};
pub use hearthdb_state::state::locks::{
    LockEntry, LockRequest, lock_entry_key, lock_name_of_key, lock_prefix,
};
pub use hearthdb_state::state::once::OnceInFlight;
pub use hearthdb_state::state::policy::{Action, Binding, Policy};
pub use hearthdb_state::state::record::{
    ContentType, INLINE_VALUE_BYTES_MAX, Metadata, PinnedRecord, Record,
};
pub use hearthdb_state::state::sessions::Session;
pub use hearthdb_state::types::member::{Member, MemberRole, UNNAMED_MEMBER_PREFIX};
pub use hearthdb_state::types::write_outcome::CommittedWrite;
pub use hearthdb_state::value_log::directory::open_value_files_max;
pub use hearthdb_state::watch::read_watch::ReadWatch;
pub use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};
pub use hearthdb_storage::backup::{Backup, BackupError, BackupReader};
pub use hearthdb_storage::disk::access::{check_writable, restrict_to_owner};
pub use hearthdb_storage::disk::data_dir::{
    DataDirError, Identity, confirm_cluster, request_bootstrap, stored_name, wait_for_data_dir,
};
pub use hearthdb_storage::log::lost_entries::LostEntries;
pub use hearthdb_storage::quarantine::Divergence;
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
pub use recovery::new_cluster::{NewCluster, RestoreCounts, RevisionPolicy, TokenPolicy};
pub use recovery::rejoin::{rejoin, rejoin_if_removed};
pub use recovery::restore::{QueuePolicy, restore};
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
pub use transport::socket::tls::{PeerCredentials, PeerSecurity, SECRET_CHARS_MIN};
