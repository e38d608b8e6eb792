//! Serialization of the state as a sequence of items.
//!
//! Every serialized form of the state consists of items: the bases and journals of a
//! checkpoint, and a backup. The `items` module defines the format, and `restore` rebuilds a state
//! from it.

pub mod frames;
pub mod frozen_state;
pub mod items;
pub mod restore;
