//! How much clients may ask of a node: plain numbers, most of them from the configuration, which HTTP keeps to.

use std::time::Duration;

/// Connections at once to `http.admin_listen`: Prometheus, and a few people.
pub(crate) const ADMIN_CONNECTIONS_MAX: usize = 256;

/// What bounds a request, from the `http.` keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestLimits {
    /// Bytes of a request's first line and headers.
    pub(crate) head_bytes_max: usize,
    /// Headers of a request.
    pub(crate) headers_max: usize,
    /// Bytes of path and query.
    pub(crate) uri_bytes_max: usize,
    /// Time for the head of a request, from its first byte.
    pub(crate) header_timeout: Duration,
    /// Time for the body of a request.
    pub(crate) body_timeout: Duration,
    /// How long a client may take nothing of an answer.
    pub(crate) write_timeout: Duration,
    /// How long a connection may be open without a request.
    pub(crate) idle_timeout: Duration,
}

/// What bounds the work on the store, from the `http.` keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdmissionLimits {
    /// Writes at work.
    pub(crate) writes_max: usize,
    /// Reads at work that need the leader's word.
    pub(crate) reads_max: usize,
    /// Of both, how many may wait.
    pub(crate) waiting_max: usize,
    /// How long.
    pub(crate) waiting_timeout: Duration,
    /// Bytes of memory for bodies and for large answers.
    pub(crate) buffer_bytes_max: usize,
    /// The share of time that bulk requests get beside ordinary writes, 1 to 100.
    pub(crate) bulk_share_percent: u32,
    /// Maximum time that a bulk request waits for its turn.
    pub(crate) bulk_timeout: Duration,
}

/// What bounds watch streams, from the `watch.` keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamLimits {
    /// Streams open at once.
    pub(crate) streams_max: usize,
    /// How long a stream is quiet before it says that it is still there.
    pub(crate) heartbeat_interval: Duration,
}
