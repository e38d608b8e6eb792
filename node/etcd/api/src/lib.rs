//! The wire format of the etcd v3 API, a gRPC client for it, and etcd's [`snapshot`] files.
//!
//! [`proto`] declares each message once, and both of its encodings follow from that declaration:
//! protobuf for gRPC, and JSON for the gateway. The node, the CLI and the tests share it. Only the
//! methods in [`path`] are covered.
//!
//! Decode untrusted input with [`Message::from_protobuf`] or [`Message::from_json`]. Unlike the
//! prost and serde traits beneath them, they bound the lists in a request before allocating them.

mod client;
mod codec;
mod declare;
mod json;
mod limits;
mod message;
pub mod path;
pub mod proto;
pub mod snapshot;
#[cfg(test)]
mod tests;

pub use client::Client;
pub use codec::Codec;
pub use limits::{JsonScanner, TXN_DEPTH_MAX, TXN_TOTAL_OPS_MAX};
pub use message::{DecodeError, Message};
pub use tonic::{Code, Status, Streaming};
