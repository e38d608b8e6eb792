//! The HTTP API, with one module per resource.

pub(crate) mod backup;
pub(crate) mod batch;
pub(crate) mod changes;
pub(crate) mod cluster;
pub(crate) mod compact;
#[cfg(feature = "console")]
pub(crate) mod console;
pub(crate) mod diagnose;
pub(crate) mod docs;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod indexes;
pub(crate) mod kv;
pub(crate) mod list;
pub(crate) mod locks;
pub mod logs;
pub(crate) mod metrics;
pub(crate) mod sessions;
pub(crate) mod tables;
pub(crate) mod tokens;
pub(crate) mod txn;
pub(crate) mod watch;
