//! Foreign calls for file writeback, process control, signals, SQLite and the terminal.

pub(crate) mod files;
pub(crate) mod process;
pub(crate) mod signals;
pub(crate) mod sqlite;
pub(crate) mod terminal;
