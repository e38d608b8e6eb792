//! Integration tests on clusters of `hearthd` processes.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod ages;
mod audit;
mod backup;
mod budgets;
mod catching_up;
mod check;
mod command_line;
mod compute;
mod coordination;
mod crash_loop;
mod credentials;
mod damage;
mod disaster;
mod durability;
mod equality;
mod error_codes;
mod exactly_once;
mod fixture;
mod full_disk;
mod imports;
mod injection;
mod insight;
mod keys;
mod leadership;
mod linearizable;
mod lock_waits;
mod lost_disk;
mod lost_peer;
mod membership;
mod operations;
mod peer_port;
#[cfg(target_os = "linux")]
mod power_loss;
mod reads;
mod recovery;
mod revocation;
mod rolling_restart;
mod secured;
mod security;
mod slow_line;
mod snapshot;
mod stalled_disk;
mod startup;
mod storm;
mod stream_liveness;
mod supervision;
mod times_to_live;
mod traces;
mod watch;
mod watch_client;
