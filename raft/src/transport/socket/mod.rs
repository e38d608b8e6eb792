//! Byte streams between peers: TCP, socket options and TLS.

pub(crate) mod endpoint;
pub(crate) mod options;
pub(crate) mod stream;
pub(crate) mod tcp;
pub(crate) mod tls;
