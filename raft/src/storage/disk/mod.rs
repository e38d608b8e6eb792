//! The data directory: ownership, locking and free space.

pub(crate) mod access;
pub(crate) mod data_dir;
pub(crate) mod files;
pub(crate) mod lock;
pub(crate) mod marker;
pub(crate) mod metrics;
pub(crate) mod space;
pub(crate) mod staging_dir;
