//! Limits that the HTTP server enforces on clients. Most come from the configuration.

use std::time::Duration;

use crate::request::reserve::MemoryReserve;

/// Size of a connection's buffers: large enough to read a big value in a few calls, small enough to
/// support many connections.
pub(crate) const BUFFER_BYTES: usize = 64 * 1024;

/// Maximum number of concurrent connections to `http.admin_listen`, enough for Prometheus and a few
/// operators.
pub const ADMIN_CONNECTIONS_MAX: usize = 256;

/// Per-request limits, from the `http.*` settings.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// Maximum size of the request line and headers.
    pub header_bytes_max: usize,
    /// Maximum number of headers in a request.
    pub headers_max: usize,
    /// Maximum size of the path and query.
    pub uri_bytes_max: usize,
    /// Timeout for receiving the request line and headers, from their first byte.
    pub header_timeout: Duration,
    /// Timeout for receiving the request body.
    pub body_timeout: Duration,
    /// Maximum time that a client may go without reading response data.
    pub write_timeout: Duration,
    /// Maximum time that a connection may stay open without a request.
    pub idle_timeout: Duration,
}

/// Admission control limits for the store, from the `http.*` settings.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionLimits {
    /// Maximum number of in-flight writes.
    pub writes_max: usize,
    /// Maximum number of in-flight reads that need a read index from the leader.
    pub reads_max: usize,
    /// Maximum number of writes and reads that may wait for admission.
    pub queue_max: usize,
    /// Maximum time that a request waits for admission.
    pub queue_timeout: Duration,
    /// Maximum memory for request bodies and large responses.
    pub buffer_bytes_max: usize,
    /// The setting `storage.memory_bytes_max`, from which the memory for lists follows.
    pub memory_quota_bytes: u64,
    /// The memory that large lists leave alone.
    pub reserve: MemoryReserve,
    /// Percentage of time (1 to 100) that bulk requests get when they compete with ordinary writes.
    pub bulk_share_percent: u32,
    /// Maximum time that a bulk request waits for its turn.
    pub bulk_timeout: Duration,
}

/// Watch stream limits, from the `watch.*` settings.
#[derive(Debug, Clone, Copy)]
pub struct StreamLimits {
    /// Maximum number of open streams.
    pub streams_max: usize,
    /// Idle time after which a stream sends a heartbeat.
    pub heartbeat_interval: Duration,
}

/// The resources of a node from which its streams get a part.
#[derive(Debug, Clone, Copy)]
pub struct StreamResources {
    /// The setting `http.connections_max`.
    pub connections_max: usize,
    /// The setting `app.connections_max`, if the application has its own listener.
    pub app_connections_max: Option<usize>,
    /// The setting `http.buffer_bytes_max`.
    pub buffer_bytes_max: usize,
    /// The memory that new streams leave alone.
    pub reserve: MemoryReserve,
}

/// The initial flow-control window of an HTTP/2 stream: the data that a client can send per round
/// trip, and before it is read.
pub const STREAM_WINDOW_BYTES: u32 = 64 * 1024;

/// Limits of the etcd API, from the `etcd.*` settings. Every member applies those of the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct EtcdLimits {
    /// Maximum size of a write in protobuf.
    pub request_bytes_max: usize,
    /// Maximum number of compares in a transaction, and of operations in each branch.
    pub txn_operations_max: usize,
}
