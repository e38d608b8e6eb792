//! The way in, which `kv import`, `table import` and `age import` share.
//!
//! An import reads its whole [`input`] before the first write, because a truncated or contradictory
//! file may reveal itself only at its end. The input streams through [`csv`] or [`json`] into
//! [`rows`], whose keys and values wait in [`staging`] for the [`writer`].

pub(crate) mod catalog;
pub(crate) mod csv;
mod duplicates;
pub(crate) mod input;
pub(crate) mod json;
pub(crate) mod report;
pub(crate) mod rows;
pub(crate) mod staging;
pub(crate) mod writer;
