//! The peer transport: one TCP port per node, length-delimited frames, and a separate connection
//! for each kind of traffic.
//!
//! **Design.** A connection starts with a [handshake](crate::transport::handshake::message) that
//! carries the protocol version, the cluster ID, both node IDs and the
//! [channel](crate::transport::handshake::message::Channel). Frames follow. Bulk transfers use
//! their own connections, so they never delay heartbeats or votes:
//!
//! | Channel | Traffic | Ordering |
//! |---|---|---|
//! | control | votes, heartbeats, read index, status, leadership transfer | unordered |
//! | append | pipelined log entries; one replication session per connection | in order |
//! | forward | writes that a follower forwards to the leader | unordered |
//! | snapshot | one snapshot per connection | in order |
//! | bootstrap | bootstrap, joining, claims between clusters, and the access policy | in order |
//! | admin | requests unrelated to Raft, such as diagnostics | unordered |
//!
//! **Invariants.**
//! - If peer authentication is enabled, nothing is read before it succeeds. See
//!   [`crate::transport::socket::tls`].
//! - Nothing but the handshake is decoded until the handshake is accepted. No memory is allocated
//!   for a length above the frame limit, which is 4 KiB until then.
//! - A connection is rejected with a specific reason if it comes from another cluster, reaches the
//!   wrong node, comes from a non-member, or comes from a copy of a member. Both sides log this
//!   once, and then every five minutes. See [`crate::transport::handshake::registry`].
//! - One member's messages cannot crash another. Input that Raft considers impossible is rejected
//!   before it reaches Raft.
//! - A member that is missing log entries that it has
//!   [acknowledged](crate::transport::peers::match_index) is rejected. It then reports this itself
//!   and exits.
//! - Idle peers send keepalive frames. A connection that receives nothing within the read timeout
//!   is closed.
//! - A failed call reports whether its request may have been sent. See
//!   [`crate::transport::rpc::link::CallError`].
//!
//! **Deliberate omissions.** As in Raft itself, Byzantine faults are not tolerated: a member that
//! sends false but well-formed messages is trusted.

pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod metrics;
pub(crate) mod peers;
pub(crate) mod rpc;
pub(crate) mod socket;
