//! Feature levels: the set of features that every member of a cluster supports, see
//! `hearthdb_raft::membership`.

/// The level of release 0.2.0. Levels 1 to 6 belonged to unreleased builds and must not be reused.
pub const LEVEL_7: u16 = 7;

/// Adds larger keys, values, transactions and replies, range deletes of any number of keys,
/// compactions with a summary of their deletions, users and roles, and small values in the value
/// log.
pub const LEVEL_8: u16 = 8;

/// Adds authorization by roles in the state machine, stored login tokens, additions with a TTL or
/// bounds, the renewal of a TTL, and watches that resume after a migration.
pub const LEVEL_9: u16 = 9;

/// Adds manifests that name their cluster, the name of the application, conditions on unchanged
/// ranges, puts in transactions that keep the expiry, indexes, and sequenced idempotency keys.
pub const LEVEL_10: u16 = 10;

/// Adds indexes with casts, holds of the history and the record of the wall time, and lets the record
/// of a job pass on a full store.
pub const LEVEL_11: u16 = 11;

/// Adds transactions with more than 4,096 conditions and operations, and the larger memory quota.
pub const LEVEL_12: u16 = 12;

/// Adds more and larger indexes, `::lower` for every letter, and larger steps that build or drop several
/// indexes at once.
pub const LEVEL_13: u16 = 13;

/// Adds the progress of a job's named bulk calls.
pub const LEVEL_14: u16 = 14;

/// The oldest level at which this build serves. The leader raises an older cluster to it without being
/// asked, so it must never exceed [`LEVEL_12`]. A log may begin at a lower level, so the state machine
/// still applies the entries of every level.
pub const LEVEL_OLDEST: u16 = LEVEL_11;

/// The newest level that this build supports.
pub const LEVEL_LATEST: u16 = LEVEL_14;
