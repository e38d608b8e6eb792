//! Foreign calls for file writeback, process control, signals and the terminal.

pub(crate) mod files;
pub(crate) mod process;
pub(crate) mod signals;
pub(crate) mod terminal;
