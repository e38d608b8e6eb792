//! Background tasks that keep a working leader in place.
//!
//! [`failure_detector`] replaces a leader that has died or gone silent, sooner than Raft's timeout
//! would. [`election_backoff`] lets a slow election finish. A leader gives way if its disk stalls
//! ([`disk_stall`]) or fills up ([`capacity`]), or if a partial partition cuts it off
//! ([`leader_placement`]).

mod agreement;
pub(crate) mod capacity;
pub(crate) mod disk_stall;
pub(crate) mod election_backoff;
pub(crate) mod failure_detector;
mod leader_delays;
pub(crate) mod leader_placement;
mod leader_process;
pub(crate) mod raft_failure;
