//! The request layer: everything that a request needs between its API and the store. The HTTP API
//! and the etcd API only parse requests into calls of this layer, and encode the results.
//!
//! An API starts a [`record`] for each request and authenticates it with [`access`]. Its handler
//! then acts through a [`Caller`](caller::Caller), which authorizes keys, reserves memory from
//! [`buffers`], passes [`admission`] control, and reads or writes. A failure is a
//! [`Problem`](problem::Problem). Finishing the record writes the audit and access logs and applies
//! the [`throttle`]. [`node_state`] holds the state that all requests share.
//!
//! **Invariants.** Memory is reserved before it is allocated. Every wait has a timeout. No
//! principal gets more than its share of a [`budget`].

pub mod access;
mod activity;
pub mod admission;
pub(crate) mod arrivals;
pub mod body;
pub mod budget;
pub mod buffers;
pub mod caller;
pub mod declared_indexes;
pub mod denials;
pub mod diagnostics;
pub mod failures;
pub mod health;
pub mod hosted;
pub mod list_memory;
mod log_readers;
pub mod metrics;
pub mod node_state;
pub mod pacer;
pub mod problem;
pub mod record;
pub mod rejections;
pub mod reserve;
pub(crate) mod store_cell;
pub mod streams;
pub(crate) mod throttle;
