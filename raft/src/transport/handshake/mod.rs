//! Connection setup: version negotiation, and the checks that admit a peer as a cluster member.

pub(crate) mod client;
pub(crate) mod message;
pub(crate) mod registry;
pub(crate) mod server;
