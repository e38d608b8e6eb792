//! Who belongs to the cluster, and how that changes.
//!
//! **One truth.** The members are what the replicated membership says: their names, addresses, roles, and the level of
//! the cluster. Nothing beside it is believed. A node's configuration matters for founding and joining, and as a hint
//! where others may be found.
//!
//! **Changes.** Any node takes a [`Change`](crate::membership::change::Change) and passes it to the leader, which plans it (`plan`), refuses what cannot
//! work or is risky, and has it replicated (`leading`). One change is made at a time. A change of voters goes through a
//! joint membership; a leader that finds one half done completes it.
//!
//! **Ids** are log indexes: the leader proposes an entry that changes nothing, and its index is the id. No two members
//! ever have the same, also when one was removed long ago.
//!
//! **Joining** (`joining`). A place is made first: a learner that is *awaited*. The new node writes down which place it
//! has, asks again, and only then the place counts as taken. Whoever has taken a place and comes back with an empty disk
//! has lost its votes and its log, and is refused: it comes as a new member that replaces the old one.
//!
//! **Levels.** A member's record has the level of the cluster. Features of a level are used only after
//! `hearth cluster upgrade --commit` has raised the cluster to it, which requires every member to support it.

pub(crate) mod bootstrap;
pub(crate) mod change;
mod due;
pub(crate) mod founding;
pub(crate) mod initial;
pub(crate) mod join;
pub(crate) mod joining;
pub(crate) mod leading;
mod plan;
pub(crate) mod refusal;
