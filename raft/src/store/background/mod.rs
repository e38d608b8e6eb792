//! Background tasks that run while a store is open.

pub(crate) mod application;
pub(crate) mod capacity;
pub(crate) mod catch_up;
pub(crate) mod checkpoint_schedule;
pub(crate) mod clock_sync;
pub(crate) mod disk_stall;
pub(crate) mod election_backoff;
mod failover;
pub(crate) mod failure_detector;
pub(crate) mod file_scrub;
pub(crate) mod history;
pub(crate) mod index_builder;
pub(crate) mod key_expiry;
mod leader_delays;
pub(crate) mod leader_placement;
mod leader_process;
pub(crate) mod log_recovery;
pub(crate) mod purge_log;
pub(crate) mod raft_failure;
pub(crate) mod refusal;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod staleness;
pub(crate) mod superseded;
