//! Code shared by several subcommands: flags, output, failures, files and child processes.

pub mod arguments;
pub(crate) mod bulk_write;
pub(crate) mod confirm;
pub mod connection;
pub mod context_file;
pub(crate) mod credentials;
pub(crate) mod duration;
pub mod failure;
pub(crate) mod import;
pub(crate) mod input;
pub(crate) mod locked_command;
pub(crate) mod next_command;
pub mod output;
pub(crate) mod paged_delete;
pub(crate) mod pipeline;
pub(crate) mod private_files;
pub(crate) mod program;
pub(crate) mod progress;
pub(crate) mod scratch;
pub mod supervisor;
pub(crate) mod text;
pub(crate) mod warning;
