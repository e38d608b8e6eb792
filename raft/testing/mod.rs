//! Test support that `hearthdb-state`, `hearthdb-storage` and `hearthdb-raft` each include as a module.
//!
//! It is not a crate, because the unit tests of `hearthdb-state` would then link a second copy of
//! their own types.

#![allow(dead_code, reason = "no crate uses all of it")]

pub(crate) mod disk;
pub(crate) mod fixtures;
pub(crate) mod golden;
pub(crate) mod indexes;
pub(crate) mod model;
pub(crate) mod seed;
