//! Configuration. Flags override environment variables, which override the file, which overrides
//! the defaults.
//!
//! Each field of `Settings` fully defines one key. For example, the flag
//! `--raft-heartbeat-interval` is also the variable `HEARTH_RAFT_HEARTBEAT_INTERVAL`, and in the
//! file either `heartbeat_interval` under `[raft]` or `raft_heartbeat_interval` at the top level.
//! Variables and file entries are converted to flags and passed to the same parser, so each key has
//! one name, one validation and one help text. Errors name the source of the value: the flag, the
//! variable or the line in the file. Unknown keys are errors, and unknown variables are warnings.
//!
//! The command line and [`builder::Config`] both pass their values through [`layers`], and then
//! [`resolve`] them into [`options::NodeOptions`].

pub(crate) mod builder;
mod checks;
pub(crate) mod descriptors;
pub(crate) mod early_log;
pub(crate) mod error;
mod etcd_flags;
mod file;
pub(crate) mod help;
pub(crate) mod layers;
pub(crate) mod memory;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod otel;
mod print;
pub(crate) mod program;
pub(crate) mod resolve;
pub(crate) mod settings;
pub(crate) mod sources;
pub(crate) mod values;
pub(crate) mod variables;
