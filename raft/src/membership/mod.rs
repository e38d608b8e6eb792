//! Cluster membership and membership changes.
//!
//! **Single source of truth.** The replicated membership defines the members' names, addresses and
//! roles, and the cluster's feature level. A node's configuration is only used for bootstrapping
//! and joining, and as a hint for locating peers.
//!
//! **Changes.** Any node accepts a [`Change`](crate::messages::member_change::Change) and
//! forwards it to the leader. The leader plans it, rejects it if it is invalid or unsafe, and
//! otherwise replicates it. Only one change runs at a time. If a majority of the old voters may be
//! disjoint from one of the new voters, the change uses joint consensus. A leader that finds an
//! unfinished joint configuration completes it.
//!
//! **Member IDs** are derived from log indexes: the leader proposes a blank entry and uses its
//! index. IDs are never reused, even after a member is removed.
//!
//! **Joining.** The leader first reserves an ID by adding a learner marked `reserved`. The new node
//! persists the reservation and sends a second request to claim it. A node that has claimed an ID
//! and returns with an empty disk has lost its persisted vote and its log, and is rejected. It must
//! join as a new member that replaces the old one.
//!
//! **Feature levels.** Each member record stores the cluster's feature level. The features of a
//! level are used only after `hearth cluster upgrade --commit` has raised the cluster to it, which
//! requires every member to support it. The exception is a cluster below `LEVEL_OLDEST`, which serves
//! nothing: its nodes wait for each other before they open their files (`store::startup::upgrade_wait`),
//! and the leader then raises it to that level (`autopilot`).
//!
//! | Module | Purpose |
//! |---|---|
//! | `bootstrap` | forms a new cluster |
//! | `cluster_id` | generates cluster IDs, and compares their age |
//! | `join` | adds a new node to an existing cluster |
//! | `plan` | validates a change and computes the resulting membership |
//! | `reconfiguration` | executes changes on the leader |
//! | `autopilot` | decides which changes the leader makes automatically |

pub(crate) mod application;
mod autopilot;
pub(crate) mod bootstrap;
pub(crate) mod cluster_id;
pub(crate) mod join;
mod plan;
pub(crate) mod reconfiguration;
