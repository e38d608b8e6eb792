//! The replicated store: Raft over TCP, a log on disk, the state in memory and at rest in sled.
//!
//! **Idea.** openraft decides; this crate gives it a log with group commit (`log`), a state machine
//! over immutable maps (`state`) and a network with a connection for each purpose (`peer`).
//! [`Store`] is what the rest of the node sees.
//!
//! **The way of a write.** [`Store::write`] encodes the command once and finds the leader: here, or
//! over the forwarding connection. The leader stamps it with its clock and proposes it
//! (`local`). openraft appends it; the log's fdatasync here and the followers' overlap. Once a
//! majority has it on disk, every node applies it, publishes a view, and the leader answers.
//!
//! **The way of a read.** [`Store::linearizable_view`] asks the leader for a read index, together
//! with everyone who waits at that moment, waits until this node has applied that far, and hands out
//! the published view. Nothing is locked and nothing is copied.
//!
//! **The way of an event.** What an entry changed goes, once every view includes it, into a bounded history
//! (`state::history`), which wakes the watchers of those keys; a [`Watcher`] reads it from where it is.
//!
//! **Invariants** (each is repeated beside the code that keeps it).
//! 1. Nothing is acknowledged before it is on disk on a majority of voters.
//! 2. A linearizable read never returns a value older than any write acknowledged before it began.
//! 3. Applying is deterministic; time enters as a field of the command, set by the leader.
//! 4. A log entry is purged only when the state at rest durably includes it.
//! 5. Every queue, batch, cache and stream is bounded.
//! 6. A failed write or fsync is never retried; the node stops.
//! 7. A node that cannot prove its disk intact does not start.
//!
//! **Absent on purpose.** HTTP in any form. Leader leases for reads: openraft's do not survive a
//! restart.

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
    AGE_YEARS_MAX, CACHED_READ_BYTES_MAX, CONTENT_TYPE_BYTES_MAX, Condition, Expect, IdempotencyKey,
    KEY_BYTES_MAX, LOCK_PERMITS_MAX, LOCK_VALUE_BYTES_MAX, NAME_BYTES_MAX, OWN_KEYS, Op, PREFIX_KEYS_MAX,
    SESSION_ABOUT_BYTES_MAX, SESSION_TTL_MS, TTL_MS_MAX, TXN_OPS_MAX, TXN_READ_BYTES_MAX, Test, Txn, TxnOp,
    VALUE_BYTES_MAX,
};
pub use command::reply::{Got, Rejection, Reply, SessionRefusal, TxnRefusal, TxnReply, TxnResult};
pub use consensus::member::{Member, Role};
pub use consensus::outcome::Written;
pub use disk::access::{keep_private, writable};
pub use disk::data_dir::{DataDirError, Identity, data_dir_released, request_bootstrap, stored_name};
pub use membership::change::{Change as MemberChange, ChangeRequest, Changed, MemberSummary, Step, quorum};
pub use membership::initial::{BootstrapError, BootstrapPolicy};
pub use membership::leading::MemberOptions;
pub use membership::refusal::{ChangeRefusal, Risk};
pub use peer::hello::Refusal;
pub use peer::secure::{PeerCredentials, PeerSecurity, SECRET_CHARS_MIN};
pub use recovery::error::RecoveryError;
pub use recovery::new_cluster::{Inventory, NewCluster, TokenPolicy};
pub use recovery::rejoin::rejoin;
pub use recovery::restore::restore;
pub use recovery::survivor::{Remains, Survivor};
pub use snapshot::backup::{Backup, BackupError, BackupHeader, BackupReader};
pub use state::ages::AgeList;
pub use state::auth::StoredToken;
pub use state::contents::{State, View};
pub use state::event::{Change, Event, EventId};
pub use state::locks::{LockEntry, LockRequest, lock_entry_key, lock_of_key, lock_prefix};
pub use state::quarantine::Difference;
pub use state::record::{Metadata, Record};
pub use state::sessions::Session;
pub use state::watch::{Watched, Watcher};
pub use store::Store;
pub use store::errors::{CloseError, OpenError, ReadError, WatchError, WriteError};
pub use store::handover::TRANSFER_TIMEOUT;
pub use store::options::StoreOptions;
pub use store::status::{ClusterStatus, MemberReport, MemberStatus, NodeStatus};
pub use store::verifying::verdict::{Finding, Verification, VerifiedMember};
pub use threads::yielding::yield_to_others;
