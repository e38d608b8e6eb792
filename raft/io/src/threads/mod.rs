//! Scheduling utilities that keep background work from delaying requests.

pub mod background;
pub mod blocking;
pub mod coalesce;
pub mod pipeline;
pub mod throttle;
pub mod yielding;
