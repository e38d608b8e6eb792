//! The cluster clock and view freshness.

pub(crate) mod clock;
pub(crate) mod freshness;
pub(crate) mod note;
