//! Runs an application's transactions, and the other calls of its `Store`, within a node.
//!
//! # The protocol
//! Transactions are optimistic (Kung and Robinson, 1981). They take no locks, and the application's
//! code never runs in the state machine. This closure shows the steps:
//!
//! ```text
//! let stock = tx.get("stock").await?;    // 5, written at revision 17
//! tx.put("stock", &(stock - 1));
//! ```
//!
//! 1. An [`attempt`] takes the node's own [`view`], without asking the leader, and serves all reads of
//!    the closure from it. The closure's writes are only collected. If there are none, the node must
//!    [`confirm`] that the reads were current, which completes the transaction.
//! 2. The [`read_set`] becomes conditions: "`stock` is unchanged since the view".
//! 3. The [`commit`] sends the conditions and the writes as one command. The state machine applies
//!    the writes only if every condition holds, so the transaction takes effect at that log entry.
//!    [`write`](mod@write) adds an idempotency key, so the command can be sent again if its response
//!    is lost.
//! 4. A condition that does not hold is a *conflict*. The loop in `hearthdb-store`'s
//!    `transaction/run.rs` then runs the closure again. The client has the same loop.
//!
//! If many transactions change one key, most attempts would be wasted, and the slowest would never
//! succeed. The [`scheduler`] therefore queues them. It only decides when an attempt runs: whatever
//! it does, step 3 refuses a commit whose reads are stale. It also restarts an attempt that would
//! overtake the queue, or that lists keys whose writes are still pending.
//!
//! # The other modules
//! Every call of a `Store` enters at [`backend`], on a [`local_store`]. Those outside a transaction go
//! to [`read`], [`write`](mod@write) and [`watch`], and [`convert`] translates their arguments.
//! The [`catalog`] tells a put whether it must read its row.
//! [`live`] runs a read-only closure again whenever its reads would have a conflict.
//! [`once`] adds the record of an exactly-once request to a commit, and [`setup`] makes calls wait
//! instead of fail while the application starts. [`position`] keeps local reads from going back in time.
//! [`rights`] decides whom a store acts for, and [`web_sessions`] ends streams at a logout.
//! [`headroom`] keeps a backfill from filling the store.
//!
//! # Known shortcomings
//! All busy keys of a cluster take turns with each other. A closure that only reads runs twice if its
//! keys change meanwhile.

mod attempt;
mod backend;
mod catalog;
mod commit;
mod confirm;
mod convert;
mod headroom;
mod list_memory;
mod live;
pub mod local_store;
mod once;
pub mod position;
mod read;
mod read_set;
pub mod rights;
pub mod scheduler;
mod setup;
mod view;
mod watch;
mod web_sessions;
mod write;
