//! The `hearth` command-line tool.
//!
//! [`usage`] parses the command line, [`commands`] runs the subcommand, and [`exit_report`] reports
//! how it ended. [`support`] holds what several subcommands share.

pub mod commands;
pub mod exit_report;
pub mod support;
mod sys;
pub mod usage;
