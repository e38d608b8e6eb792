//! Durable storage: the data directory, the Raft log, checkpoints, snapshots and backups.

pub(crate) mod backup;
pub(crate) mod checkpoint;
pub(crate) mod disk;
pub(crate) mod hash_check;
pub(crate) mod log;
pub(crate) mod quarantine;
pub(crate) mod snapshot;
