//! The layers of a node beneath its APIs. Each uses only those below it:
//!
//! 1. [`connections`] has listeners and connections.
//! 2. [`transactions`] has the `Store` of an application, and the queue for busy keys. Beside it,
//!    [`table_follower`] reads whole tables for backfills and search.
//! 3. [`request`] has authentication, admission control, reads and writes.
//! 4. [`status`] has the status of jobs, backups and table scans.
//! 5. [`security`] has credentials.
//!
//! `hearthdb-http` and `hearthdb-etcd` translate between their protocols and the request layer, and
//! `hearth` starts them. All replicated state is accessed through `hearthdb_raft::RaftStore`.
//!
//! **Invariants.** Every queue, body and connection table has a configurable limit.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "many items are public only for the crates above this one"
)]

pub mod addresses;
pub mod audit;
pub mod chunk_writer;
pub mod connections;
pub mod limits;
pub mod request;
pub mod runtime;
pub mod security;
pub mod status;
pub mod table_follower;
pub mod transactions;
