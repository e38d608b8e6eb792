//! Consensus: openraft, which totally orders all writes, and the components that Hearth adds to it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `types`, `member`, `ids`, `memberships`, `payload` | Raft types and their layouts |
//! | `local` | validates and proposes commands on this node |
//! | `proposal`, `batcher`, `outcome` | batches proposals and delivers their results |
//! | `idempotency_quota` | enforces the capacity of the idempotency table |
//! | `read_index` | determines the log index that a linearizable read must wait for |
//! | `elections` | controls whether this node may campaign |

pub(crate) mod answer_room;
pub(crate) mod elections;
pub(crate) mod ids;
pub(crate) mod local;
pub(crate) mod member;
pub(crate) mod memberships;
pub(crate) mod metrics;
pub(crate) mod outcome;
pub(crate) mod payload;
mod proposal;
pub(crate) mod read_index;
mod rounds;
pub(crate) mod types;
