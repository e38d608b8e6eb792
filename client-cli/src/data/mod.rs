//! Stored data as several commands read and print it. Nothing here depends on a command.
//!
//! A [`snapshot`] supplies stored keys, and [`flat`] turns them into [`rows`] of cells. For people, a
//! [`printer`] writes those. For an export or SQL, [`stage`] encodes a whole table into a file.

pub(crate) mod backup;
pub(crate) mod column;
pub(crate) mod csv;
pub(crate) mod dropped_table;
pub(crate) mod export_format;
pub(crate) mod flat;
pub(crate) mod live_state;
pub(crate) mod moment;
pub(crate) mod printer;
pub(crate) mod rows;
pub(crate) mod snapshot;
pub(crate) mod stage;
pub(crate) mod tables;
pub(crate) mod time;

#[cfg(test)]
mod tests;
