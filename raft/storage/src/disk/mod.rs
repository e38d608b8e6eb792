//! The data directory: ownership, locking and free space.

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
