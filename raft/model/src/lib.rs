//! The definitions that the state machine and its clients share, so that they cannot disagree.
//!
//! Every client compiles this crate. Commands and their encoding are therefore in `hearthdb-state`:
//! a client speaks JSON, and needs neither them nor bincode.

pub mod backup;
pub mod index;
pub mod keys;
pub mod level;
pub mod limits;
pub mod terminal;
