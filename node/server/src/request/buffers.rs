//! The memory budget for request bodies and responses, `http.buffer_bytes_max`.
//!
//! A request reserves memory before it allocates, and is rejected if it has to wait too long. A
//! body is charged as it arrives, so announcing a large one reserves nothing. A response stays
//! charged until the client has read it. A reservation larger than its budget waits for the whole
//! budget, so a result without a small limit also needs [`list_memory`](crate::request::list_memory).
//!
//! Large read responses may use half of the budget and small ones a quarter, so unread responses
//! cannot starve writes. Large writes may use three quarters, so they cannot starve the other
//! requests.
//!
//! **Patient requests** wait without a timeout, because their clients do not retry. The *backlog*
//! bounds the memory of those that wait. They cannot deadlock: each reserves its whole body at once
//! and then its whole response, all their bodies together take at most half of the budget, and so
//! does any one response.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::request::budget::{Budget, Permit};
use crate::request::list_memory::ListReservation;
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;

/// The granularity of reservations.
const UNIT_BYTES: usize = 1024;
/// Maximum size of a small reservation.
const SMALL_BYTES_MAX: usize = 64 * 1024;
/// The backlog is as large as the budget, within these bounds.
const BACKLOG_BYTES_MIN: usize = 64 << 20;
pub(crate) const BACKLOG_BYTES_MAX: usize = 256 << 20;
/// Number of requests that can wait in the backlog with the largest flow-control window each.
const BACKLOG_WINDOWS: usize = 128;
/// Approximate memory of a waiting request without its body: the task, the future and the stream.
const WAITER_BYTES: usize = 8 * 1024;
/// One connection's patient requests may use a budget for reads divided by this.
const CONNECTION_SHARE_DIVISOR: usize = 4;

/// The client on whose behalf a request waits.
#[derive(Clone, Copy, Default)]
pub struct Requester<'a> {
    pub principal: Option<&'a str>,
    /// Set if the request is patient.
    pub connection: Option<&'a ConnectionShare>,
}

/// One connection's part of the budgets for small and for large reads. A client that stops reading
/// therefore delays no other.
#[derive(Default)]
pub struct ConnectionShare {
    reads: [OnceLock<Arc<Semaphore>>; 2],
    /// The flow-control window of each stream, if it has grown.
    pub window_bytes: OnceLock<u32>,
}

impl ConnectionShare {
    pub fn is_exhausted(&self) -> bool {
        self.reads.iter().filter_map(OnceLock::get).any(|share| share.available_permits() == 0)
    }
}

/// A memory budget. Methods that wait fail with 429 `overloaded`: after the timeout or, for a
/// patient request, if the backlog is full.
pub struct Buffers {
    total: Budget,
    /// For small and for large reservations.
    reads: [Budget; 2],
    patient_bodies: [Budget; 2],
    large_writes: Budget,
    backlog: Budget,
    timeout: Duration,
}

/// Reserved memory. Dropping it returns the memory to the budget.
pub struct Reservation {
    bytes: usize,
    total: Permit,
    /// The same memory in the budgets for reads, and in the connection's share.
    read_permits: Vec<(Permit, Option<OwnedSemaphorePermit>)>,
    /// The same memory in a budget for request bodies.
    body_permit: Option<Permit>,
    /// The memory of the list from which the response is made.
    list: Option<Box<ListReservation>>,
}

impl Buffers {
    pub fn new(bytes_max: usize, timeout: Duration) -> Self {
        let eighths = |count: usize| Budget::new((bytes_max / UNIT_BYTES * count / 8).max(1));
        Self {
            total: eighths(8),
            reads: [2, 4].map(eighths),
            patient_bodies: [1, 3].map(eighths),
            large_writes: eighths(6),
            backlog: Budget::new(units(bytes_max.clamp(BACKLOG_BYTES_MIN, BACKLOG_BYTES_MAX))),
            timeout,
        }
    }

    /// Returns the size to which the flow-control window of a stream may grow. Returns `None` while
    /// many requests wait, because the backlog counts them with their present windows.
    pub(crate) fn window_bytes_max(&self) -> Option<usize> {
        let units = self.backlog.limit(None) / BACKLOG_WINDOWS;
        (self.backlog.used() <= units / 2).then_some(units * UNIT_BYTES)
    }

    /// Counts a waiting request that holds `bytes` of unreserved data, until the permit is dropped.
    pub fn join_backlog(&self, principal: Option<&str>, bytes: usize) -> Result<Permit, Problem> {
        self.backlog.try_acquire(principal, units(WAITER_BYTES + bytes)).ok_or_else(|| {
            let bytes = self.backlog.limit(principal) * UNIT_BYTES;
            let detail = format!("waiting requests already take {bytes} bytes. Send fewer at once");
            Problem::new(Code::Overloaded, detail).with_limit(Limit::BufferBytes)
        })
    }

    /// Waits for `future`. Returns `None` after `timeout`, unless the request is patient.
    pub(super) async fn wait<T>(
        &self,
        requester: Requester<'_>,
        timeout: Duration,
        future: impl Future<Output = T>,
    ) -> Result<Option<T>, Problem> {
        if requester.connection.is_none() {
            return Ok(tokio::time::timeout(timeout, future).await.ok());
        }
        let _waiting = self.join_backlog(requester.principal, 0)?;
        Ok(Some(future.await))
    }

    /// Reserves `bytes` of the total budget.
    pub async fn reserve(
        &self,
        principal: Option<&str>,
        bytes: usize,
    ) -> Result<Reservation, Problem> {
        let total = self.acquire_from(&self.total, principal, units(bytes)).await?;
        Ok(Reservation { bytes, total, read_permits: Vec::new(), body_permit: None, list: None })
    }

    /// Adds `bytes` to the reservation of a write by the same principal.
    pub(super) async fn grow(
        &self,
        principal: Option<&str>,
        reservation: &mut Reservation,
        bytes: usize,
    ) -> Result<(), Problem> {
        reservation.bytes = reservation.bytes.saturating_add(bytes);
        let needed = units(reservation.bytes).min(self.large_writes.limit(principal));
        let held = reservation.body_permit.as_ref().map_or(0, Permit::units);
        if reservation.bytes > SMALL_BYTES_MAX && needed > held {
            let more = self.acquire_from(&self.large_writes, principal, needed - held).await?;
            match &mut reservation.body_permit {
                Some(permit) => permit.merge(more),
                None => reservation.body_permit = Some(more),
            }
        }
        let missing = needed.saturating_sub(reservation.total.units());
        if missing > 0 {
            reservation.total.merge(self.acquire_from(&self.total, principal, missing).await?);
        }
        Ok(())
    }

    /// Reserves `bytes` for the whole body of a patient request, which may receive `unread_bytes`
    /// while it waits. The request must hold no other reservation.
    pub async fn reserve_patient_body(
        &self,
        principal: Option<&str>,
        bytes: usize,
        unread_bytes: usize,
    ) -> Result<Reservation, Problem> {
        let bodies = &self.patient_bodies[size_class(bytes)];
        let at_once = bodies.try_acquire(principal, units(bytes));
        let at_once =
            at_once.and_then(|it| Some((self.total.try_acquire(principal, it.units())?, it)));
        let (total, body) = match at_once {
            Some(permits) => permits,
            None => {
                let _waiting = self.join_backlog(principal, unread_bytes)?;
                let body = bodies.acquire(principal, units(bytes)).await;
                (self.total.acquire(principal, body.units()).await, body)
            }
        };
        Ok(Reservation {
            bytes,
            total,
            read_permits: Vec::new(),
            body_permit: Some(body),
            list: None,
        })
    }

    /// Reserves `bytes` for data that a client reads. A patient request must hold no other
    /// reservation for reads.
    pub(super) async fn reserve_read(
        &self,
        requester: Requester<'_>,
        bytes: usize,
    ) -> Result<Reservation, Problem> {
        if let Some(reservation) = self.try_reserve_read(requester, bytes) {
            return Ok(reservation);
        }
        let (budget, principal) = (&self.reads[size_class(bytes)], requester.principal);
        let reserve = async {
            let share = match self.connection_share(requester, bytes) {
                // The semaphore is never closed.
                Some((share, units)) => share.acquire_many_owned(units).await.ok(),
                None => None,
            };
            let read = budget.acquire(principal, units(bytes)).await;
            let total = self.total.acquire(principal, read.units()).await;
            Reservation {
                bytes,
                total,
                read_permits: vec![(read, share)],
                body_permit: None,
                list: None,
            }
        };
        let reserved = self.wait(requester, self.timeout, Box::pin(reserve));
        Box::pin(reserved).await?.ok_or_else(|| exhausted(budget, principal))
    }

    /// Like [`Buffers::reserve_read`], but does not wait.
    pub fn try_reserve_read(&self, requester: Requester<'_>, bytes: usize) -> Option<Reservation> {
        let share = self.connection_share(requester, bytes);
        let share = share.map(|(it, units)| it.try_acquire_many_owned(units)).transpose().ok()?;
        let read = self.reads[size_class(bytes)].try_acquire(requester.principal, units(bytes))?;
        let total = self.total.try_acquire(requester.principal, read.units())?;
        Some(Reservation {
            bytes,
            total,
            read_permits: vec![(read, share)],
            body_permit: None,
            list: None,
        })
    }

    /// Returns the share of a patient request's connection, and the units of it that `bytes` take.
    fn connection_share(
        &self,
        requester: Requester<'_>,
        bytes: usize,
    ) -> Option<(Arc<Semaphore>, u32)> {
        let capacity = self.reads[size_class(bytes)].limit(None).div_ceil(CONNECTION_SHARE_DIVISOR);
        let share = &requester.connection?.reads[size_class(bytes)];
        let share = share.get_or_init(|| Arc::new(Semaphore::new(capacity)));
        Some((Arc::clone(share), u32::try_from(units(bytes).min(capacity)).unwrap_or(u32::MAX)))
    }

    /// Returns whether a read by some principal would have to wait for memory.
    pub fn is_short_for_reads(&self) -> bool {
        self.reads.iter().chain([&self.total]).any(Budget::has_exhausted_share)
    }

    /// Returns the amount of reserved memory.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.total.used() * UNIT_BYTES
    }

    async fn acquire_from(
        &self,
        budget: &Budget,
        principal: Option<&str>,
        units: usize,
    ) -> Result<Permit, Problem> {
        // Memory is nearly always available, and a timer costs more than this attempt.
        if let Some(permit) = budget.try_acquire(principal, units) {
            return Ok(permit);
        }
        // Boxed, so that the rare wait does not enlarge the future of every request.
        let wait = Box::pin(tokio::time::timeout(self.timeout, budget.acquire(principal, units)));
        wait.await.map_err(|_| exhausted(budget, principal))
    }
}

fn exhausted(budget: &Budget, principal: Option<&str>) -> Problem {
    let bytes = budget.limit(principal) * UNIT_BYTES;
    let detail = format!(
        "other requests hold the {bytes} bytes of buffers that this request may use. Retry later, \
         or raise http.buffer_bytes_max"
    );
    Problem::new(Code::Overloaded, detail).with_limit(Limit::BufferBytes)
}

/// Returns 0 for a small reservation, and 1 for a large one.
fn size_class(bytes: usize) -> usize {
    usize::from(bytes > SMALL_BYTES_MAX)
}

fn units(bytes: usize) -> usize {
    bytes.div_ceil(UNIT_BYTES)
}

impl Reservation {
    /// Adds a read reservation of the same principal.
    pub fn merge(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.total.merge(other.total);
        self.read_permits.extend(other.read_permits);
        self.list = other.list.or(self.list.take());
    }

    /// Keeps `list` for as long as this reservation.
    #[must_use]
    pub fn with_list(self, list: Option<ListReservation>) -> Self {
        Self { list: list.map(Box::new), ..self }
    }

    /// Encodes `value`, which must fit into the reservation, as a JSON response.
    pub fn into_response(self, value: &impl Serialize) -> Result<Response, Problem> {
        let mut data = Vec::with_capacity(self.read_bytes());
        serde_json::to_writer(&mut data, value)
            .map_err(|error| Problem::serialization_failed(&error))?;
        data.shrink_to_fit();
        let body = Body::from(self.into_body(data.into()));
        Ok(([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response())
    }

    /// Returns a body that keeps the memory for `data` reserved until it is sent. The rest is
    /// released.
    pub fn into_body(mut self, data: Bytes) -> Bytes {
        let units = units(data.len());
        for (permit, share) in &mut self.read_permits {
            permit.truncate(units);
            drop(share.as_mut().map(|it| it.split(it.num_permits().saturating_sub(units))));
        }
        self.body_permit.iter_mut().chain([&mut self.total]).for_each(|it| it.truncate(units));
        Bytes::from_owner(ReservedBytes { data, _reservation: self })
    }

    /// Returns the memory that is reserved for reads. The rest of a write's reservation is for its
    /// request body.
    pub fn read_bytes(&self) -> usize {
        self.read_permits.iter().map(|(permit, _)| permit.units()).sum::<usize>() * UNIT_BYTES
    }
}

struct ReservedBytes {
    data: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buffers(units: usize) -> Buffers {
        Buffers::new(units * UNIT_BYTES, Duration::from_millis(20))
    }

    #[tokio::test]
    async fn reservations_are_bounded_and_released() {
        let buffers = buffers(10);
        let mut first = buffers.reserve(None, 1).await.unwrap();
        let second = buffers.reserve(None, 8 * UNIT_BYTES).await.unwrap();
        // The first call fits in the reserved unit, the second takes the last free unit, and the
        // third fails.
        buffers.grow(None, &mut first, 1000).await.unwrap();
        buffers.grow(None, &mut first, 1000).await.unwrap();
        let error = format!("{:?}", buffers.grow(None, &mut first, 1000).await.unwrap_err());
        assert!(error.contains("Overloaded") && error.contains("http.buffer_bytes_max"), "{error}");
        drop(second);
        buffers.grow(None, &mut first, 1000).await.unwrap();
        drop(first);
        let all = buffers.reserve(None, usize::MAX).await.unwrap();
        assert!(buffers.reserve(None, 1).await.is_err());
        assert_eq!(buffers.reserved_bytes(), 10 * UNIT_BYTES);
        drop(all);
        assert_eq!(buffers.reserved_bytes(), 0);
    }

    #[tokio::test]
    async fn reads_leave_memory_for_writes() {
        let buffers = buffers(1024);
        let fill = |bytes| {
            std::iter::from_fn(|| buffers.try_reserve_read(Requester::default(), bytes))
                .collect::<Vec<_>>()
        };
        let (large, small) = (fill(128 * UNIT_BYTES), fill(UNIT_BYTES));
        assert_eq!((large.len(), small.len()), (4, 256));
        assert!(buffers.reserve(None, 256 * UNIT_BYTES).await.is_ok());
    }

    #[tokio::test]
    async fn response_is_charged_until_last_byte_is_dropped() {
        let buffers = buffers(100);
        let reservation = buffers.reserve_read(Requester::default(), 9000).await.unwrap();
        let rest = reservation.into_body(vec![0; 3002].into()).slice(3000..);
        assert_eq!(buffers.reserved_bytes(), 3 * UNIT_BYTES);
        drop(rest);
        assert_eq!(buffers.reserved_bytes(), 0);
    }
}
