//! Workloads for a Hearth cluster, used by `hearth bench`, `hearth check` and the cluster tests.
//!
//! [`load`] is a load generator that bypasses the typed client. [`check`] records concurrent
//! operations and verifies that their history is consistent.

pub mod check;
pub mod load;
