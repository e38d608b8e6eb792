//! Durable storage: the data directory, the Raft log, checkpoints, snapshots and backups.
//!
//! | Module | Purpose |
//! |---|---|
//! | `disk` | the data directory and free space |
//! | `log` | the Raft log and the vote |
//! | `snapshot` | the state as a stream of items |
//! | `checkpoint` | the state on disk |
//! | `spare` | replaced value files, until their values are verified elsewhere |
//! | `backup` | the state in a single file |
//! | `hash_check`, `quarantine` | detection and isolation of a diverged state |

pub(crate) mod backup;
pub(crate) mod checkpoint;
pub(crate) mod disk;
pub(crate) mod hash_check;
pub(crate) mod log;
pub(crate) mod quarantine;
pub(crate) mod snapshot;
pub(crate) mod spare;
