//! Feature levels: the set of features that every member of a cluster supports, see
//! `hearth_raft::membership`.

/// The oldest level that this build supports. Data directories with a lower level are rejected.
///
/// Levels 1 to 6 belonged to unreleased builds and must not be reused. Release 0.2.0 has level 7.
pub const LEVEL_OLDEST: u16 = 7;

/// Adds larger keys, values, transactions and replies, range deletes of any number of keys,
/// compactions with a summary of their deletions, users and roles, and small values in the value
/// log.
pub const LEVEL_8: u16 = 8;

/// Adds authorization by roles in the state machine, stored login tokens, additions with a TTL or
/// bounds, the renewal of a TTL, and watches that resume after a migration.
pub const LEVEL_9: u16 = 9;

/// Adds manifests that name their cluster, and the name of the application.
pub const LEVEL_10: u16 = 10;

/// The newest level that this build supports.
pub const LEVEL_LATEST: u16 = LEVEL_10;
