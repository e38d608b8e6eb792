//! The Hearth node: HTTP endpoints, compute, configuration and process lifecycle.
//!
//! **Overview.** [`node`] implements the process lifecycle. The other components are [`config`]
//! (one list of settings for flags, environment variables and the configuration file), `server`
//! (listeners and connections), `http` and `etcd` (the two APIs), `request` (the layer beneath
//! both), `security` (credentials), [`compute`] (endpoints that do not use the store) and [`dev`]
//! (a cluster on one machine). All replicated state is accessed through `hearth_raft::Store`.
//!
//! **Extending.** To add an endpoint, write its handler in `http/api/` and register it in
//! `http/routes.rs`. To add a setting, add a field in `config/settings.rs`. Each component
//! registers its own metrics.
//!
//! **Invariants.** Compute never accesses the store. Nothing is written to disk until the
//! configuration is valid, the ports are bound and the data directory is known to belong to this
//! node. Every queue, body and connection table has a configurable limit. Only loopback addresses
//! are open by default: any other address requires TLS and tokens, or an explicit opt-out.

mod addresses;
mod allocator;
mod audit;
mod backups;
pub mod compute;
pub mod config;
pub mod dev;
mod etcd;
mod http;
mod limits;
pub mod node;
pub mod reaper;
pub mod recovery;
mod request;
pub mod runtime;
mod security;
mod server;
mod sys;

// The store does not depend on the API crate, so each declares these limits.
const _: () = {
    use hearth_api::limits;
    assert!(limits::KEY_BYTES_MAX == hearth_raft::KEY_BYTES_MAX);
    assert!(limits::VALUE_BYTES_MAX == hearth_raft::VALUE_BYTES_MAX);
    assert!(limits::CONTENT_TYPE_BYTES_MAX == hearth_raft::CONTENT_TYPE_BYTES_MAX);
    assert!(limits::NAME_BYTES_MAX == hearth_raft::NAME_BYTES_MAX);
    assert!(limits::TTL_MS_MAX == hearth_raft::TTL_MS_MAX);
};
