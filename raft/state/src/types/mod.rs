//! Types that all layers share: members, openraft's type configuration, and their stable encodings.

pub mod id_codec;
pub mod member;
pub mod membership_codec;
pub mod payload_codec;
pub mod raft;
mod runtime;
pub mod write_outcome;
