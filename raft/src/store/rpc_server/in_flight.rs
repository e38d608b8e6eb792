//! Limits the memory that the requests and responses of one connection can hold.

use std::io;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::transport::frame;
use crate::transport::frame::Frame;

/// Maximum total size of in-flight requests per connection, in bytes. Reading pauses at this limit.
const IN_FLIGHT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Minimum number of bytes that each request counts toward that limit.
const REQUEST_BYTES_MIN: usize = 16 * 1024;
/// Maximum number of responses per connection that are queued for writing.
pub(super) const QUEUED_RESPONSES_MAX: usize = 1024;

/// Limits the total size of the in-flight requests on one connection.
pub(super) struct InFlightBudget(Arc<Semaphore>);

impl InFlightBudget {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)))
    }

    /// Waits for capacity for the request in `frame`, and holds it until the permit is dropped.
    pub(super) async fn acquire(&self, frame: &Frame) -> io::Result<OwnedSemaphorePermit> {
        const { assert!(frame::FRAME_BYTES_MAX <= IN_FLIGHT_BYTES_MAX) };
        let bytes =
            u32::try_from(frame.body.len().max(REQUEST_BYTES_MIN)).map_err(io::Error::other)?;
        Arc::clone(&self.0).acquire_many_owned(bytes).await.map_err(io::Error::other)
    }
}
