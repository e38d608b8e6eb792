//! Bounds the memory that requests to Hearth's own APIs take before any other limit sees them: their headers, their
//! tasks, and the part of a body that the connection has read ahead. Together they get an eighth of the memory.

use axum::http::Request;

use crate::request::budget::{Budget, Permit};
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;
use crate::request::reserve::MemoryReserve;

/// The memory of a request that waits, besides its headers and its body.
const REQUEST_BYTES: usize = 6 * 1024;

/// The budget, in KiB.
pub(crate) struct Arrivals(Budget);

impl Arrivals {
    pub(crate) fn new(reserve: MemoryReserve) -> Self {
        let bytes = (reserve.limit_bytes.unwrap_or(u64::MAX) / 8).min(u32::MAX.into());
        Self(Budget::new(usize::try_from(bytes / 1024).unwrap_or(usize::MAX)))
    }

    /// Counts a request with [`head_bytes`], of whose body `read_ahead_bytes` may wait.
    pub(crate) fn admit(&self, head_bytes: usize, read_ahead_bytes: usize) -> Option<Permit> {
        // A field is kept as it has arrived, and decoded.
        self.0.try_acquire(None, (REQUEST_BYTES + 2 * head_bytes + read_ahead_bytes) / 1024)
    }
}

/// Marks a request that [`Arrivals::admit`] has refused, so that its service responds with [`Refused::problem`].
#[derive(Clone, Copy)]
pub(crate) struct Refused;

impl Refused {
    pub(crate) fn problem(self) -> Problem {
        let detail = "the requests that are arriving already take an eighth of this node's memory. Send fewer \
                      large ones at once, or add memory";
        Problem::new(Code::Overloaded, detail).with_limit(Limit::Connections)
    }
}

/// Returns the size of a request's target and headers, as RFC 9113 counts it in section 6.5.2.
pub(crate) fn head_bytes<B>(request: &Request<B>) -> usize {
    let fields =
        request.headers().iter().map(|(name, value)| 32 + name.as_str().len() + value.len());
    request.uri().path_and_query().map_or(0, |it| it.as_str().len()) + fields.sum::<usize>()
}
