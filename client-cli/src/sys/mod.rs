//! Process control and signal handling, which differ between Linux and macOS.

pub(crate) mod process;
pub(crate) mod signals;
