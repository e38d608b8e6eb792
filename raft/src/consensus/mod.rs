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

mod batcher;
pub(crate) mod elections;
pub(crate) mod idempotency_quota;
pub(crate) mod metrics;
pub(crate) mod network;
mod proposal;
pub(crate) mod proposer;
pub(crate) mod read_index;
pub(crate) mod snapshot_data;
pub(crate) mod snapshot_sender;
pub(crate) mod state_machine;
