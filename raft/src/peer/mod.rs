//! The peer transport: one TCP port per node, length-delimited frames, and a separate connection for each kind of traffic.
//!
//! **Design.** A connection starts with a [handshake](crate::peer::hello) that carries the protocol version, the cluster ID, both node IDs and the [channel](crate::peer::hello::Channel). Frames follow. Bulk transfers use their own connections, so they never delay heartbeats or votes:
//!
//! | Channel | Traffic | Ordering |
//! |---|---|---|
//! | control | votes, appends without entries, read index, status, leadership transfer | unordered; many in flight |
//! | append | pipelined log entries; one replication session per connection | in order |
//! | forward | writes that a follower forwards to the leader | unordered; many in flight |
//! | snapshot | one snapshot per connection | in order |
//! | bootstrap | the one-time cluster bootstrap | a single request |
//! | admin | requests unrelated to Raft, such as log lines and diagnostics | unordered; a few in flight |
//!
//! **Invariants.**
//! - If peer authentication is enabled, nothing is read before it succeeds. See [`crate::peer::secure`].
//! - Nothing but the handshake is decoded until the handshake is accepted. No memory is allocated for a length above the frame limit, which is 4 KiB until then.
//! - A connection is rejected with a specific reason if it comes from another cluster, reaches the wrong node, comes from a non-member, or comes from a copy of a member. Both sides log this once, and then every five minutes. See [`crate::peer::members`].
//! - One member's messages cannot crash another. Input that Raft considers impossible is rejected before it reaches Raft.
//! - A member that is missing log entries that it has [acknowledged](crate::peer::matched) is rejected. It then reports this itself and exits.
//! - Idle peers send keepalive frames. A connection that receives nothing within the read timeout is closed.
//! - A failed call reports whether its request may have been sent. See [`link::CallError`].
//!
//! **Deliberate omissions.** As in Raft itself, Byzantine faults are not tolerated: a member that sends false but well-formed messages is trusted.

pub(crate) mod announced;
pub(crate) mod connect;
pub(crate) mod frame;
pub(crate) mod greet;
pub(crate) mod hello;
pub(crate) mod link;
mod matched;
pub(crate) mod members;
pub(crate) mod message;
pub(crate) mod metrics;
pub(crate) mod net;
pub(crate) mod network;
pub(crate) mod once;
pub(crate) mod peers;
pub(crate) mod questions;
mod reach;
mod receiving;
mod reminders;
pub(crate) mod secure;
mod sending;
pub(crate) mod server;
pub(crate) mod snapshot_turn;
mod socket;
pub(crate) mod stream;
