//! Test support: golden bytes, seeds and the deterministic simulation.

pub(crate) mod golden;
pub(crate) mod seed;
pub(crate) mod simulation;
