//! The leader's view of which sessions are alive.
//!
//! **Design.** Opening and closing a session are log entries (see `sessions` in [`crate::state`]). In between, the client sends periodic renewals, which the leader records only in memory. They need no log entry and no disk write, and concurrent renewals share one leadership confirmation. The leader proposes a session's expiry once its client has been silent for the full TTL.
//!
//! **Guarantee.** After a successful renewal, the session lives for its full TTL from the moment the client sent the request, whatever happens to the leader:
//! - A renewal succeeds only if a majority confirms the node's leadership after the renewal was recorded, as for a read index. Any later leader was therefore elected after that moment.
//! - A new leader resets every session to its full TTL, counted from when it knows all sessions.
//! - The session clock stops while the leader's process is paused, its disk is stalled, or it cannot reach a majority. After the latter two, all sessions are reset to their full TTL.
//! - A session cannot be renewed once its expiry has been proposed.
//!
//! **Cost.** The keys and locks of a dead client are released after its TTL plus about 300 ms, and up to one election later if the leader also failed.

pub(crate) mod table;
