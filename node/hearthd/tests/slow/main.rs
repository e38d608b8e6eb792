//! The tests of clusters that `cargo test` leaves to `.ci/run`, because they take long.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod ages;
mod audit;
mod backup;
mod bit_rot;
mod budgets;
mod capacity;
mod catch_up;
mod check;
mod command_line;
mod compute;
mod coordination;
mod corrupt_checkpoint;
mod crash_loop;
mod credentials;
mod diagnostics;
mod disaster;
mod discovery;
mod etcd;
mod exactly_once;
#[cfg(target_os = "linux")]
mod fault_sweep;
mod fixture;
mod formats;
mod full_disk;
mod hash_check;
mod history;
mod injection;
mod keys;
mod leadership;
mod linearizable;
mod lock_waits;
mod lost_disk;
mod lost_peer;
mod membership;
mod memory_quota;
mod nemesis;
mod operations;
mod peer_port;
mod plain_sled;
#[cfg(target_os = "linux")]
mod power_loss;
mod reads;
mod recovery;
mod revocation;
mod rolling_restart;
mod secure_cluster;
mod security;
mod snapshot;
mod stalled_disk;
mod startup;
mod stream_liveness;
mod supervision;
mod traces;
mod ttl;
mod value_files;
mod watch;
