//! The request layer: everything that a request needs between its API and the store. The HTTP API
//! and the etcd API only parse requests into calls of this layer, and encode the results.
//!
//! An API starts a [`record`] for each request and authenticates it with [`access`]. Its handler
//! then acts through a [`Caller`](caller::Caller), which authorizes keys, reserves memory from
//! [`buffers`], passes [`admission`] control, and reads or writes. A failure is a
//! [`Problem`](problem::Problem). Finishing the record writes the audit and access logs and applies
//! the [`throttle`]. [`app`] holds the state that all requests share.
//!
//! **Invariants.** Memory is reserved before it is allocated. Every wait has a timeout. No
//! principal gets more than its share of a [`budget`].

pub(crate) mod access;
mod activity;
pub(crate) mod admission;
pub(crate) mod app;
pub(crate) mod body;
pub(crate) mod budget;
pub(crate) mod buffers;
pub(crate) mod caller;
pub(crate) mod denials;
pub(crate) mod diagnostics;
pub(crate) mod health;
pub(crate) mod metrics;
pub(crate) mod pacer;
pub(crate) mod problem;
pub(crate) mod record;
pub(crate) mod rejections;
pub(crate) mod store_cell;
pub(crate) mod streams;
pub(crate) mod throttle;
