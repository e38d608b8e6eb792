//! The code of `hearthd` that runs once or rarely: [`config`] (one list of settings for flags,
//! environment variables and the configuration file), [`node`] (the process lifecycle), [`dev`] (a
//! cluster on one machine), [`recovery`] (the offline commands) and scheduled backups.
//!
//! **This crate is not optimised, even in a release build.** A generic or async function is compiled
//! by the crate that calls it, so enter anything that must be fast through a plain function, such
//! as [`hearth_node::server::listener::spawn`].
//!
//! **Invariants.** Nothing is written to disk until the configuration is valid, the ports are bound
//! and the data directory is known to belong to this node. Only loopback addresses are open by
//! default: any other address requires TLS and tokens, or an explicit opt-out.

mod backups;
pub mod config;
pub mod dev;
pub mod node;
mod otlp;
pub mod reaper;
pub mod recovery;
