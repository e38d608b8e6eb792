//! Background tasks of a healthy store: checkpoints, the purge of the log, the compaction of the
//! history, the expiry of keys, index builds, defragmentation, the cluster clock and the wall time.

pub(crate) mod application;
pub(crate) mod catch_up;
pub(crate) mod checkpoint_schedule;
pub(crate) mod clock_sync;
pub(crate) mod defragmenter;
pub(crate) mod held_views;
pub(crate) mod history;
pub(crate) mod history_size;
pub(crate) mod index_builder;
pub(crate) mod key_expiry;
pub(crate) mod peer_port;
pub(crate) mod purge_log;
pub(crate) mod staleness;
pub(crate) mod wall_time;
