//! Disaster recovery.
//!
//! | Operation | Source | Result |
//! |---|---|---|
//! | [`restore`] | a backup | a new cluster with one member |
//! | [`foreign`] | another store's snapshot | a new cluster with one member |
//! | [`survivor`] | a node of a cluster that has lost its quorum | a new cluster with one member |
//! | [`rejoin`] | a cluster that has a quorum | a new member that replaces a corrupt one |
//!
//! The first three share [`new_cluster`], and [`selection`] decides what they keep. The new cluster
//! has a new ID, so that nodes of the old one cannot join it by accident.
//!
//! **Revisions.** Clients may hold revisions and fencing tokens that are newer than the source
//! data, and one backup may be restored twice. Only the system clock can order the resulting
//! clusters, so the first revision of a new cluster counts 100,000 per second since 2026. No
//! revision repeats, provided that clusters average fewer revisions per second and the clock does
//! not go backwards between two restores. The log index starts at the number of microseconds since
//! 2020, and the history starts empty. Only a switch from another store keeps the revision.
//!
//! **Crash safety.** New data is written to a staging directory and then replaces the old data
//! atomically. See [`hearthdb_storage::disk::staging_dir`].

pub(crate) mod error;
pub(crate) mod foreign;
pub(crate) mod new_cluster;
pub(crate) mod rejoin;
pub(crate) mod restore;
pub(crate) mod selection;
pub(crate) mod survivor;
