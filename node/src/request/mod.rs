//! The request layer.

pub(crate) mod access;
pub(crate) mod activity;
pub(crate) mod admission;
pub(crate) mod app;
pub(crate) mod budget;
pub(crate) mod buffers;
pub(crate) mod caller;
pub(crate) mod diagnostics;
pub(crate) mod metrics;
pub(crate) mod pacer;
pub(crate) mod problem;
pub(crate) mod rejections;
pub(crate) mod store_cell;
pub(crate) mod streams;
