//! The typed HTTP client of Hearth and the commands of `hearth`.
//!
//! A [`client::Client`] knows several endpoints of one cluster and asks one of them; any node answers any
//! request. What it promises:
//!
//! - It goes on to the next endpoint when one is down, and starts with the one that worked last.
//! - A write is sent a second time only when the first cannot have been applied (no connection came about,
//!   the request was never started on it, or the server answered `outcome: not_applied` with
//!   `retryable: true`), or when it carries an [`idempotency::IdempotencyKey`], so that it is applied once
//!   however often it is sent. Anything else is [`error::Error::OutcomeUnknown`], for the caller to decide.
//! - Once a write may have been applied, no later refusal makes it an error that says it was not.
//! - Between attempts at the same endpoint it waits, longer each time and never shorter than the server's
//!   `Retry-After`. Every call ends within its request timeout, all attempts together, and reads a bounded
//!   answer.
//! - With `https://` endpoints a node proves who it is before anything is sent to it: see [`tls`]. The token goes into every
//!   request, and into no error and no log.
//! - A [`watch::Watch`] loses no event and gives none twice, from whichever endpoint its stream comes.
//!
//! ```no_run
//! # async fn example() -> Result<(), hearth_cli::error::Error> {
//! use hearth_cli::client::Client;
//! use hearth_cli::idempotency::IdempotencyKey;
//! use hearth_cli::kv::{Condition, Consistency, Put};
//! use hearth_cli::options::Options;
//!
//! let endpoints = ["127.0.0.1:8080", "127.0.0.1:8081"].iter().flat_map(|text| text.parse()).collect();
//! let client = Client::new(endpoints, Options::default())?;
//! let how = Put {
//!     only_if: Some(Condition::Absent),
//!     idempotency_key: Some(IdempotencyKey::random()),
//!     ..Put::default()
//! };
//! let written = client.kv_put("greeting", "hello", &how).await?;
//! let found = client.kv_get("greeting", Consistency::Linearizable).await?;
//! assert_eq!(found.map(|value| value.revision), Some(written.revision));
//! # Ok(())
//! # }
//! ```
//!
//! One resource, one file: [`kv`], [`list`], [`txn`], [`batch`], [`watch`], [`age`], [`compute`], [`cluster`],
//! [`membership`], [`verification`], [`health`], [`backup`], [`logs`], [`diagnosis`], [`tokens`], [`sessions`],
//! [`locks`]. What is decided about attempts is
//! in `retry.rs`, apart from what sends them. The commands, one file each, are in [`commands`].
//! [`load`] asks as fast as a cluster answers, without the client; [`check`] judges what it answers.
//!
//! Known shortcomings: HTTP/1.1 only; a `Retry-After` that is a date is not understood; a renewed client certificate needs a
//! new client.

pub mod age;
mod attempts;
pub mod backup;
pub mod batch;
pub mod check;
pub mod client;
pub mod cluster;
pub mod commands;
pub mod compute;
mod connection;
pub mod diagnosis;
pub mod endpoint;
pub mod error;
pub mod fence;
pub mod health;
pub mod idempotency;
pub mod kv;
pub mod list;
pub mod load;
pub mod locks;
pub mod logs;
pub mod membership;
mod opening;
pub mod options;
mod path;
mod plain;
mod retry;
pub mod sessions;
mod sys;
pub mod tls;
pub mod tokens;
pub mod txn;
pub mod verification;
pub mod watch;
mod wire;

#[cfg(test)]
mod responder;
