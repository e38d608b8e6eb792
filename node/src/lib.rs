//! The Hearth node: HTTP endpoints, compute, configuration, process life.
//!
//! **Idea.** [`node`] reads as the life of a process. The folders are what it consists of: [`config`]
//! (one list of keys for flags, environment and file), `http` (routes and what surrounds a request), `security` (who may
//! talk to a node, and how it is known),
//! [`compute`] (endpoints that never see the store) and [`dev`] (a cluster on one machine). What is
//! replicated is behind `hearth_raft::Store`.
//!
//! **To add** an endpoint, write its handler in `http/api/` and a line in `http/endpoints.rs`. A configuration key is a field
//! in `config/settings.rs`. A metric is registered by what it measures.
//!
//! **Invariants.** Compute never sees the store. Nothing is changed on disk before the configuration
//! is valid, the ports are bound and the data directory is this node's. Every queue, body and
//! connection table is bounded by a key.
//! Only loopback is open by itself: elsewhere a node wants TLS and tokens, or to be told that it may do without.

mod addresses;
mod allocator;
mod audit;
mod backups;
pub mod compute;
pub mod config;
mod descriptors;
pub mod dev;
mod http;
mod limits;
pub mod node;
pub mod orphans;
pub mod recovery;
pub mod runtime;
mod security;
mod sys;
