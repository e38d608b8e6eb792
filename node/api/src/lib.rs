//! The wire types of Hearth's HTTP API, shared by the server and the client, and the rules for
//! the [`text`] that people type.
//!
//! Request types reject unknown fields. Response types ignore them, and response enums have an
//! `Unknown` variant, so that a client can talk to a newer server. Types with a lifetime borrow
//! from the store when the server serializes them, and own their data when a client parses them.
//!
//! With the `openapi` feature, the doc comments also describe the schemas in `/openapi.json`.

pub mod age;
pub mod batch;
pub mod changes;
pub mod cluster;
pub mod columns;
#[cfg(feature = "crypto")]
pub mod crypto;
pub mod diagnosis;
pub mod encoding;
pub mod error;
pub mod headers;
pub mod history;
pub mod indexes;
pub mod kv;
pub mod locks;
pub mod membership;
mod open_enum;
#[cfg(feature = "openapi")]
pub mod schema;
pub mod search;
pub mod service;
pub mod sessions;
pub mod tables;
pub mod text;
pub mod tokens;
pub mod txn;
pub mod verification;
pub mod watch;
