//! The tests of clusters that `cargo test` leaves to `.ci/run`, because they take long.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod audit;
mod backfill;
mod bad_releases;
mod bit_rot;
mod budgets;
mod capacity;
mod catch_up;
mod check;
#[path = "../common/checkout.rs"]
mod checkout;
mod cluster_identity;
mod coordination;
mod corrupt_checkpoint;
mod credentials;
mod damaged_history;
mod diagnostics;
mod disaster;
mod discovery;
mod etcd;
#[cfg(target_os = "linux")]
mod fault_sweep;
#[path = "../common/fixture.rs"]
mod fixture;
mod full_disk;
mod hash_check;
mod history;
mod injection;
#[cfg(target_os = "linux")]
mod interrupted_repair;
mod leadership;
#[path = "../../../raft/testing/list_append.rs"]
mod list_append;
#[path = "../common/lists.rs"]
mod lists;
mod lock_waits;
mod lost_disk;
mod lost_peer;
mod membership;
mod memory_quota;
mod nemesis;
mod operations;
#[cfg(target_os = "linux")]
mod out_of_memory;
mod peer_port;
#[cfg(target_os = "linux")]
mod power_loss;
mod recovery;
mod restore;
mod revocation;
mod security;
mod snapshot;
mod stalled_disk;
mod startup;
mod stream_liveness;
mod supervision;
mod traces;
mod transactions;
mod ttl;
mod value_files;
mod wall_clock;
