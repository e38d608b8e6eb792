//! The replicated store: Raft over TCP, with an on-disk log and an in-memory state that is checkpointed to sled.
//!
//! **Design.** openraft implements consensus. This crate provides it with a log that uses group commit (`log`), a state machine built on immutable maps (`state`), and a network layer with one connection per purpose (`peer`). [`Store`] is the interface to the rest of the node.
//!
//! **Write path.** [`Store::write`] encodes the command once and passes it to the leader, either locally or over the forwarding connection. The leader timestamps and proposes it (`local`). openraft appends it to the log, and the leader's fdatasync overlaps with those of the followers. Once a majority has the entry on disk, every node applies it and publishes a new view, and the leader responds.
//!
//! **Read path.** [`Store::linearizable_view`] requests a read index from the leader, batched with all concurrent reads. It waits until this node has applied that index and then returns the published view, without locking or copying.
//!
//! **Watch path.** Once the changes of an entry are visible in the published view, they are appended to a bounded history (`state::history`), which wakes the watchers of those keys. Each [`Watcher`] reads the history from its own position.
//!
//! **Invariants** (each is restated next to the code that maintains it).
//! 1. No write is acknowledged before it is on disk on a majority of voters.
//! 2. A linearizable read never returns a value older than any write acknowledged before it began.
//! 3. Applying an entry is deterministic. Time is a field of the command, set by the leader.
//! 4. A log entry is purged only after a durable checkpoint includes it.
//! 5. Every queue, batch, cache and stream is bounded.
//! 6. A failed write or fsync is never retried. The node stops instead.
//! 7. A node that cannot verify the integrity of its data does not start.
//!
//! **Non-goals.** This crate contains no HTTP code. It does not use leader leases for reads, because openraft's leases do not survive a restart.

mod checkpoint;
mod codec;
mod command;
mod consensus;
mod disk;
#[cfg(test)]
mod golden;
mod log;
mod membership;
mod metrics;
mod mutation;
mod peer;
mod recovery;
#[cfg(test)]
mod seed;
mod sessions;
#[cfg(test)]
mod simulation;
mod snapshot;
mod stages;
mod state;
mod store;
mod sys;
mod threads;
mod time;

pub use command::context::{FENCES_MAX, Fence, Principal, WriteContext, principal_share};
pub use command::op::{
    AGE_YEARS_MAX, CACHED_READ_BYTES_MAX, CONTENT_TYPE_BYTES_MAX, Condition, Precondition, IdempotencyKey,
    KEY_BYTES_MAX, LOCK_PERMITS_MAX, LOCK_VALUE_BYTES_MAX, NAME_BYTES_MAX, INTERNAL_KEY_PREFIX, Op, PREFIX_KEYS_MAX,
    SESSION_METADATA_BYTES_MAX, SESSION_TTL_MS, TTL_MS_MAX, TXN_OPS_MAX, TXN_READ_BYTES_MAX, Predicate, Txn, TxnOp,
    VALUE_BYTES_MAX,
};
pub use command::reply::{TxnValue, Rejection, Reply, SessionError, TxnError, TxnReply, TxnResult};
pub use consensus::member::{Member, Role};
pub use consensus::outcome::CommittedWrite;
pub use disk::access::{restrict_to_owner, check_writable};
pub use disk::data_dir::{DataDirError, Identity, wait_for_data_dir, request_bootstrap, stored_name};
pub use membership::change::{Change as MemberChange, ChangeRequest, ChangeOutcome, MemberSummary, ChangeMode, quorum};
pub use membership::initial::{BootstrapError, BootstrapPolicy};
pub use membership::leading::MemberOptions;
pub use membership::refusal::{ChangeError, Risk};
pub use peer::hello::HandshakeRejection;
pub use peer::secure::{PeerCredentials, PeerSecurity, SECRET_CHARS_MIN};
pub use recovery::error::RecoveryError;
pub use recovery::new_cluster::{Inventory, NewCluster, TokenPolicy};
pub use recovery::rejoin::rejoin;
pub use recovery::restore::restore;
pub use recovery::survivor::{SurvivingState, Survivor};
pub use snapshot::backup::{Backup, BackupError, BackupHeader, BackupReader};
pub use state::ages::AgeList;
pub use state::auth::StoredToken;
pub use state::contents::{State, View};
pub use state::event::{Change, Event, EventId};
pub use state::locks::{LockEntry, LockRequest, lock_entry_key, lock_of_key, lock_prefix};
pub use state::quarantine::Divergence;
pub use state::record::{Metadata, Record};
pub use state::sessions::Session;
pub use state::watch::{WatchOutcome, Watcher};
pub use store::Store;
pub use store::errors::{CloseError, OpenError, ReadError, WatchError, WriteError};
pub use store::handover::TRANSFER_TIMEOUT;
pub use store::options::StoreOptions;
pub use store::status::{ClusterStatus, MemberReport, MemberStatus, NodeStatus};
pub use store::verifying::verdict::{Finding, Verification, VerifiedMember};
pub use threads::yielding::yield_to_others;
