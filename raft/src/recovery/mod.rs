//! Disaster recovery.
//!
//! | Operation | Source | Result |
//! |---|---|---|
//! | [`restore`] | a backup | a new cluster with one member |
//! | [`Survivor::recover`](crate::recovery::survivor::Survivor::recover) | a node of a cluster that has lost its quorum | a new cluster with one member |
//! | [`rejoin`] | a cluster that has a quorum | a new member in place of a damaged one |
//!
//! The first two share [`new_cluster`]. The new cluster has a new ID, so that nodes of the old one
//! cannot mix with it.
//!
//! **Revisions.** Clients remember revisions and fencing tokens that are newer than the source, and
//! one backup may be restored twice. Only the clock orders such clusters, so a new cluster starts at
//! the number of microseconds since 2020. No revision repeats, provided that clusters average fewer than
//! a million log entries per second and the clock does not go back between two restores.
//!
//! **Crashes.** All is written beside what counts and takes its place in one go, see [`renewal`].

pub(crate) mod error;
pub(crate) mod new_cluster;
pub(crate) mod rejoin;
pub(crate) mod renewal;
pub(crate) mod restore;
pub(crate) mod survivor;
