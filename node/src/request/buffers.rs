//! The memory budget for request bodies and responses, `http.buffer_bytes_max`.
//!
//! A request reserves memory before it allocates, and is rejected if it has to wait too long. A
//! body is charged as it arrives, so announcing a large one reserves nothing. A response stays
//! charged until the client has read it. A reservation larger than its budget waits for the whole
//! budget.
//!
//! Large read responses may use half of the budget and small ones a quarter, so unread responses
//! cannot starve writes. Large writes may use three quarters, so they cannot starve the other
//! requests.

use std::time::Duration;

use bytes::Bytes;

use crate::request::budget::{Budget, Permit};
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;

/// The granularity of reservations.
const UNIT_BYTES: usize = 1024;
/// Maximum size of a small reservation.
const SMALL_BYTES_MAX: usize = 64 * 1024;

/// A memory budget. Methods that wait fail with 429 `overloaded` after the timeout.
pub(crate) struct Buffers {
    total: Budget,
    small_reads: Budget,
    large_reads: Budget,
    large_writes: Budget,
    timeout: Duration,
}

/// Reserved memory. Dropping it returns the memory to the budget.
pub(crate) struct Reservation {
    bytes: usize,
    total: Permit,
    /// The same memory in the budgets for reads.
    read_permits: Vec<Permit>,
    /// The same memory in the budget for large writes.
    large_write_permit: Option<Permit>,
}

impl Buffers {
    pub(crate) fn new(bytes_max: usize, timeout: Duration) -> Self {
        let quarters = |count: usize| Budget::new((bytes_max / UNIT_BYTES * count / 4).max(1));
        Self {
            total: quarters(4),
            small_reads: quarters(1),
            large_reads: quarters(2),
            large_writes: quarters(3),
            timeout,
        }
    }

    /// Reserves `bytes` of the total budget.
    pub(crate) async fn reserve(
        &self,
        principal: Option<&str>,
        bytes: usize,
    ) -> Result<Reservation, Problem> {
        Ok(Reservation {
            bytes,
            total: self.acquire_from(&self.total, principal, units(bytes)).await?,
            read_permits: Vec::new(),
            large_write_permit: None,
        })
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
        let held = reservation.large_write_permit.as_ref().map_or(0, Permit::units);
        if reservation.bytes > SMALL_BYTES_MAX && needed > held {
            let more = self.acquire_from(&self.large_writes, principal, needed - held).await?;
            match &mut reservation.large_write_permit {
                Some(permit) => permit.merge(more),
                None => reservation.large_write_permit = Some(more),
            }
        }
        let missing = needed.saturating_sub(reservation.total.units());
        if missing > 0 {
            reservation.total.merge(self.acquire_from(&self.total, principal, missing).await?);
        }
        Ok(())
    }

    /// Reserves `bytes` for data that a client reads.
    pub(super) async fn reserve_read(
        &self,
        principal: Option<&str>,
        bytes: usize,
    ) -> Result<Reservation, Problem> {
        let read = self.acquire_from(self.read_budget(bytes), principal, units(bytes)).await?;
        Ok(Reservation {
            bytes,
            total: self.acquire_from(&self.total, principal, read.units()).await?,
            read_permits: vec![read],
            large_write_permit: None,
        })
    }

    /// Like [`Buffers::reserve_read`], but does not wait.
    pub(crate) fn try_reserve_read(
        &self,
        principal: Option<&str>,
        bytes: usize,
    ) -> Option<Reservation> {
        let read = self.read_budget(bytes).try_acquire(principal, units(bytes))?;
        Some(Reservation {
            bytes,
            total: self.total.try_acquire(principal, read.units())?,
            read_permits: vec![read],
            large_write_permit: None,
        })
    }

    /// Returns the amount of reserved memory.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.total.used() * UNIT_BYTES
    }

    fn read_budget(&self, bytes: usize) -> &Budget {
        if bytes <= SMALL_BYTES_MAX { &self.small_reads } else { &self.large_reads }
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
        Box::pin(tokio::time::timeout(self.timeout, budget.acquire(principal, units)))
            .await
            .map_err(|_| {
                let bytes = budget.limit(principal) * UNIT_BYTES;
                let detail = format!(
                    "other requests hold the {bytes} bytes of buffers that this request may use. \
                 Retry later, or raise http.buffer_bytes_max"
                );
                Problem::new(Code::Overloaded, detail).with_limit(Limit::BufferBytes)
            })
    }
}

fn units(bytes: usize) -> usize {
    bytes.div_ceil(UNIT_BYTES)
}

impl Reservation {
    /// Adds a read reservation of the same principal.
    pub(crate) fn merge(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.total.merge(other.total);
        self.read_permits.extend(other.read_permits);
    }

    /// Returns a body that keeps the memory for `data` reserved until it is sent. The rest is
    /// released.
    pub(crate) fn into_body(mut self, data: Bytes) -> Bytes {
        for permit in self
            .read_permits
            .iter_mut()
            .chain(&mut self.large_write_permit)
            .chain([&mut self.total])
        {
            permit.truncate(units(data.len()));
        }
        Bytes::from_owner(ReservedBytes { data, _reservation: self })
    }

    /// Returns the memory that is reserved for reads. The rest of a write's reservation is for its
    /// request body.
    pub(crate) fn read_bytes(&self) -> usize {
        self.read_permits.iter().map(Permit::units).sum::<usize>() * UNIT_BYTES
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
            std::iter::from_fn(|| buffers.try_reserve_read(None, bytes)).collect::<Vec<_>>()
        };
        let (large, small) = (fill(128 * UNIT_BYTES), fill(UNIT_BYTES));
        assert_eq!((large.len(), small.len()), (4, 256));
        assert!(buffers.reserve(None, 256 * UNIT_BYTES).await.is_ok());
    }

    #[tokio::test]
    async fn response_is_charged_until_last_byte_is_dropped() {
        let buffers = buffers(100);
        let reservation = buffers.reserve_read(None, 9000).await.unwrap();
        let rest = reservation.into_body(vec![0; 3002].into()).slice(3000..);
        assert_eq!(buffers.reserved_bytes(), 3 * UNIT_BYTES);
        drop(rest);
        assert_eq!(buffers.reserved_bytes(), 0);
    }
}
