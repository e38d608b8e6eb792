//! The status of a node's background work. The crate `hearthdb` does that work and reports it here, and
//! the APIs and the metrics read it.

pub mod application_health;
pub mod backups;
pub mod cluster_state;
pub(crate) mod index_metrics;
pub mod jobs;
pub mod search_indexes;
pub mod service;
pub mod table_scans;
pub mod unready;
