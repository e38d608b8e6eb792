//! File writeback, process control and signal handling, which differ between Linux and macOS.

pub(crate) mod files;
pub(crate) mod process;
pub(crate) mod signals;
