//! How much work on the store one node takes on at once, and how much memory for it.
//!
//! Writes and reads that need the leader enter through a [`Gate`]: so many of each may be at work,
//! some more may wait a bounded time, the rest is told at once to come again. So client work piles
//! up here, where it costs a few hundred bytes, and not in Raft's queues. What Raft does by itself
//! does not come this way, and neither do health checks, metrics, compute and local reads.
//!
//! A write that would be refused is refused before its body is read, see [`Gate::expect_write`].
//!
//! Waiting before refusing is what keeps an overloaded node useful: a refusal costs almost as much
//! processor time as a write, and a client that waits sends nothing meanwhile. For the same reason the second
//! refusal of a client that did not stay away as long as the first one said is held back, see
//! [`hold_refusal`](crate::http::edge::connection::Connection::hold_refusal).

use std::ops::Deref;
use std::sync::Arc;

use hearth_raft::{Store, View};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::http::app::budget::{Budget, Permit};
use crate::http::app::buffers::Buffers;
use crate::http::app::pacer::{BulkPermit, Cost, Pacer};
use crate::http::problem::{Code, Problem};
use crate::http::refusals::Limit;
use crate::limits::AdmissionLimits;

/// Backups that clients take at once. While they do, what is overwritten stays in memory.
const BACKUPS_MAX: usize = 2;
/// Operations of batches at once. They are proposed together, so one is less work than a write by itself.
const BATCHED_MAX: usize = 4096;

/// The store behind its bounds. Everything else of the store is reached through it unbounded.
pub(crate) struct Gate {
    store: Arc<Store>,
    limits: AdmissionLimits,
    writes: Budget,
    reads: Budget,
    waiting: Budget,
    batched: Budget,
    pacer: Pacer,
    /// Memory for bodies and for large answers.
    pub(crate) buffers: Buffers,
    /// Places for those who take a backup.
    backups: Arc<Semaphore>,
}

impl Deref for Gate {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

impl Gate {
    pub(crate) fn new(store: Arc<Store>, limits: AdmissionLimits) -> Self {
        let counted = Arc::clone(&store);
        Self {
            pacer: Pacer::new(limits.bulk_share_percent, Arc::new(move || counted.ordinary_writes())),
            store,
            limits,
            writes: Budget::new(limits.writes_max),
            reads: Budget::new(limits.reads_max),
            waiting: Budget::new(limits.waiting_max),
            batched: Budget::new(BATCHED_MAX),
            buffers: Buffers::new(limits.buffer_bytes_max, limits.waiting_timeout),
            backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
        }
    }

    /// Whether a write has a chance now: else its body need not be read, nor memory be spent on it.
    pub(crate) fn expect_write(&self) -> Result<(), Problem> {
        match self.writes.is_exhausted() && self.waiting.is_exhausted() {
            true => Err(self.full(None, &self.writes, Limit::Writes)),
            false => Ok(()),
        }
    }

    /// Admits one write.
    pub(crate) async fn enter_write(&self, principal: Option<&str>) -> Result<Permit, Problem> {
        self.enter(principal, &self.writes, Limit::Writes).await
    }

    /// Admits all operations of a batch.
    pub(crate) async fn enter_batch(
        &self,
        principal: Option<&str>,
        operations: usize,
    ) -> Result<Permit, Problem> {
        let timeout = self.limits.waiting_timeout;
        tokio::time::timeout(timeout, self.batched.acquire(principal, operations)).await.map_err(|_| {
            let limit = self.batched.limit(principal);
            let detail = format!(
                "no capacity for {operations} batch operations (limit {limit}) within {timeout:?} \
                 (http.waiting_timeout). Retry later"
            );
            Problem::new(Code::Overloaded, detail).at(Limit::Writes)
        })
    }

    /// Waits until a bulk request may run.
    pub(crate) async fn enter_bulk(
        &self,
        principal: Option<&str>,
        cost: Cost,
    ) -> Result<BulkPermit, Problem> {
        let timeout = self.limits.bulk_timeout;
        Box::pin(tokio::time::timeout(timeout, self.pacer.admit(principal, cost))).await.map_err(|_| {
            let detail = format!(
                "bulk request timed out after {timeout:?} in the queue. \
                 Send fewer at once, or raise http.bulk_share_percent"
            );
            Problem::new(Code::Overloaded, detail).at(Limit::BulkShare)
        })
    }

    /// [`Store::linearizable_view`] within the bounds. It does not authorize `principal`.
    pub(crate) async fn linearizable_view(&self, principal: Option<&str>) -> Result<View, Problem> {
        let _permit = self.enter(principal, &self.reads, Limit::Reads).await?;
        Ok(self.store.linearizable_view().await?)
    }

    /// A place for a client that takes a backup, until it has it.
    pub(crate) fn enter_backup(&self) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.backups).try_acquire_owned().map_err(|_| {
            Problem::new(Code::Overloaded, format!("{BACKUPS_MAX} backups are being taken from this node"))
        })
    }

    async fn enter(&self, principal: Option<&str>, budget: &Budget, limit: Limit) -> Result<Permit, Problem> {
        if let Some(permit) = budget.try_acquire(principal, 1) {
            return Ok(permit);
        }
        let _queued =
            self.waiting.try_acquire(principal, 1).ok_or_else(|| self.full(principal, budget, limit))?;
        let timeout = self.limits.waiting_timeout;
        Box::pin(tokio::time::timeout(timeout, budget.acquire(principal, 1))).await.map_err(|_| {
            let (in_flight, key) = (budget.limit(principal), limit.key());
            let detail = format!(
                "{in_flight} requests are in flight ({key}) and none finished within {timeout:?} \
                 (http.waiting_timeout). Retry later"
            );
            Problem::new(Code::Overloaded, detail).at(limit)
        })
    }

    fn full(&self, principal: Option<&str>, budget: &Budget, limit: Limit) -> Problem {
        let (in_flight, key, waiting) = (budget.limit(principal), limit.key(), self.waiting.limit(principal));
        let detail = format!(
            "{in_flight} requests are in flight ({key}) and {waiting} are waiting (http.waiting_max). Retry later"
        );
        Problem::new(Code::Overloaded, detail).at(limit)
    }

    /// How many wait until others are done.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.used()
    }
}
