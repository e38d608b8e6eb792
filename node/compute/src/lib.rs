//! The compute endpoints, which do work instead of reading the store.
//!
//! # Overview
//! `/cpu` sums random numbers on dedicated threads ([`cpu`]). `/local_program` runs a fixed
//! executable in its own process group ([`local_program`]), by default the bundled
//! [`very_important_value`]. Both endpoints keep a [`pool`] of results that producers precompute
//! while the node is idle.
//!
//! # Invariants
//! - This crate never accesses the store, and depends on neither `hearthdb-raft` nor HTTP.
//! - Every queue has a configurable limit.
//! - Work that a client waits for gets a fair share of a busy host, but a flood of it never starves
//!   consensus: threads are limited in number, and programs in their total scheduling weight.
//!   Producers have the lowest priority. Only work that takes microseconds may run inline, and only
//!   while there are no writes.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "many items are public only for the crates above this one"
)]

pub mod cpu;
pub mod local_program;
mod locks;
pub mod pool;
pub mod very_important_value;
mod workers;

/// Niceness, relative to this process, of producers and the programs they start. This is the lowest
/// priority.
const PRODUCER_NICENESS: i32 = 19;

/// Interval at which an idle producer checks whether the pool needs refilling.
const PRODUCER_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);
