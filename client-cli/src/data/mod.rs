//! Stored data as several commands read and print it. Nothing here depends on a command.
//!
//! Rows leave in three steps: a [`snapshot`] supplies stored keys, [`flat`] turns them into [`rows`]
//! of cells, and a [`printer`] writes those.

pub(crate) mod backup;
pub(crate) mod export_format;
pub(crate) mod flat;
pub(crate) mod moment;
pub(crate) mod printer;
pub(crate) mod rows;
pub(crate) mod snapshot;
pub(crate) mod tables;
pub(crate) mod time;

#[cfg(test)]
mod tests;
