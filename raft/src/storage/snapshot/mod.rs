//! Serialization of the state as a sequence of items.
//!
//! Every serialized form of the state consists of items: the bases and journals of a
//! [checkpoint](crate::storage::checkpoint), and a [backup](crate::storage::backup). The `items`
//! module defines the format, and `restore` rebuilds a state from it.

pub(crate) mod frames;
pub(crate) mod items;
pub(crate) mod restore;
