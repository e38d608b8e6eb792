//! The cluster clock and view freshness.

pub(crate) mod anchor;
pub(crate) mod cluster_clock;
pub(crate) mod freshness;
pub(crate) mod shift;
