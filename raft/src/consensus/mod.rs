//! Consensus: openraft, which totally orders all writes, and the components that Hearth adds to it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `proposer` | validates and proposes commands on the leader |
//! | `proposal`, `batcher` | batches proposals and delivers their results |
//! | `capacity` | the disk space and the quota that a quorum has |
//! | `idempotency_quota` | enforces the capacity of the idempotency table |
//! | `read_index` | determines the log index that a linearizable read must wait for |
//! | `expiry_gate` | holds back reads and writes until the keys that expired in an outage are removed |
//! | `history_check` | detects that this node's committed entries differ from the leader's |
//! | `election_gate` | controls whether this node may campaign |
//! | `state_machine` | adapts the state and its checkpoints to openraft |
//! | `network` | adapts the peer transport to openraft |
//! | `snapshot_data`, `snapshot_sender` | snapshots as openraft sees them, and their transfer |

mod batcher;
mod bulk_delete;
pub(crate) mod capacity;
pub(crate) mod election_gate;
pub(crate) mod expiry_gate;
pub(crate) mod history_check;
mod hold_gate;
pub(crate) mod idempotency_quota;
pub(crate) mod memory_pressure;
pub(crate) mod metrics;
pub(crate) mod network;
mod proposal;
pub(crate) mod proposer;
pub(crate) mod read_index;
pub(crate) mod snapshot_data;
pub(crate) mod snapshot_sender;
pub(crate) mod state_machine;
mod write_cost;
