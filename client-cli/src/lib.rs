//! The `hearth` command-line tool.
//!
//! [`usage`] parses the command line, [`commands`] runs the subcommand, and [`exit_report`] reports
//! the result. `data`, `import` and [`support`] contain code shared by several subcommands.

pub mod commands;
mod data;
mod etcdctl_hints;
pub mod exit_report;
mod import;
pub mod support;
mod sys;
pub mod usage;

// Only the features of its dependencies matter.
use hearthdb_workspace_hack as _;
