//! The tests of clusters that are quick enough for `cargo test`. The others are in `tests/slow`.

mod ages;
mod backup;
mod buckets;
mod command_line;
mod compute;
mod etcd_gateway;
mod etcd_kv;
mod etcd_lease;
mod exactly_once;
mod formats;
mod hold;
mod imports;
mod indexes;
mod keys;
mod plain_sled;
mod readme;
mod reads;
mod revert;
mod revert_jobs;
mod rolling_restart;
