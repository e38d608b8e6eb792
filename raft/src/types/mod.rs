//! Types that all layers share: members, openraft's type configuration, and their stable encodings.

pub(crate) mod id_codec;
pub(crate) mod join_message;
pub(crate) mod member;
pub(crate) mod member_change;
pub(crate) mod member_change_error;
pub(crate) mod membership_codec;
pub(crate) mod payload_codec;
pub(crate) mod raft;
pub(crate) mod write_outcome;
