//! The data directory: ownership, locking and free space.
//!
//! `log` and `checkpoint` use `files` and `space`. In turn, `ownership` and `upgrade` read their files, because
//! no single file tells who owns a directory or which level it has. `data_dir` calls those two before it
//! locks a directory, and they use its file names and errors.

pub mod access;
pub mod data_dir;
pub mod files;
pub(crate) mod lock;
pub mod marker;
pub mod metrics;
pub mod ownership;
pub mod space;
pub mod staging_dir;
pub mod upgrade;
