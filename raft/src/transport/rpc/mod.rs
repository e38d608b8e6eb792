//! RPC messages, and the connections that match responses to requests.

pub(crate) mod admin;
pub(crate) mod attached;
pub(crate) mod link;
pub(crate) mod message;
pub(crate) mod single_call;
pub(crate) mod topic;
