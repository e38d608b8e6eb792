//! Serialization of the state as a stream of items.
//!
//! Every serialized form of the state is an item stream: a snapshot sent to a follower
//! (`transfer`), the base files and journals of a [checkpoint](crate::storage::measure_checkpoint),
//! and a `backup`. The `items` module defines the format, and `restore` rebuilds a state from it.

mod bulk_load;
pub(crate) mod frames;
pub(crate) mod items;
pub(crate) mod restore;
pub(crate) mod transfer;
