//! Scheduling utilities that keep background work from delaying requests.

pub(crate) mod background;
pub(crate) mod blocking;
pub(crate) mod coalesce;
pub(crate) mod throttle;
pub(crate) mod yielding;
