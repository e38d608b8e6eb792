//! Admission control: limits the number of store requests that a node handles at once, and their
//! memory.
//!
//! Writes, and reads that need the leader, pass through an [`AdmissionGate`]. A limited number of
//! each may be in flight, a limited number may wait with a timeout, and the rest are rejected
//! immediately and told to retry. Client requests therefore queue here, at a few hundred bytes
//! each, and not inside Raft. Raft's own traffic, health checks, metrics, compute requests and
//! local reads are exempt from admission control.
//!
//! A write that would be rejected is rejected before its body is read (see
//! [`AdmissionGate::precheck_write`]).
//!
//! Queueing before rejecting keeps an overloaded node productive: a rejection costs almost as much
//! CPU time as a write, and a waiting client sends nothing in the meantime. For the same reason, if
//! a client retries sooner than it was told to, its next rejection is delayed (see
//! [`throttle`](crate::request::throttle)).

use std::ops::Deref;
use std::sync::Arc;

use hearth_raft::{Store, View};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::AdmissionLimits;
use crate::request::budget::{Budget, Permit};
use crate::request::buffers::Buffers;
use crate::request::pacer::{BulkPermit, Cost, Pacer};
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;

/// Maximum number of concurrent backup downloads. Each keeps overwritten values from being freed.
const BACKUPS_MAX: usize = 2;
/// Maximum number of batch operations in flight. They are proposed together, so each costs less
/// than a single write.
const BATCH_OPERATIONS_MAX: usize = 4096;
/// Maximum number of counts and historical reads in flight. Each holds a view while it waits for
/// one of the store's scan threads.
const SCANS_MAX: usize = 64;

/// The store, wrapped with admission limits. All other store methods are reachable through `Deref`,
/// without limits.
pub(crate) struct AdmissionGate {
    store: Arc<Store>,
    limits: AdmissionLimits,
    writes: Budget,
    reads: Budget,
    queue: Budget,
    batch_operations: Budget,
    scans: Budget,
    pacer: Pacer,
    /// The memory budget for request bodies and large responses.
    pub(crate) buffers: Buffers,
    /// Permits for backup downloads.
    backups: Arc<Semaphore>,
}

impl Deref for AdmissionGate {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

impl AdmissionGate {
    pub(crate) fn new(store: Arc<Store>, limits: AdmissionLimits) -> Self {
        let pacer_store = Arc::clone(&store);
        Self {
            pacer: Pacer::new(
                limits.bulk_share_percent,
                Arc::new(move || pacer_store.non_bulk_write_count()),
            ),
            store,
            limits,
            writes: Budget::new(limits.writes_max),
            reads: Budget::new(limits.reads_max),
            queue: Budget::new(limits.queue_max),
            batch_operations: Budget::new(BATCH_OPERATIONS_MAX),
            scans: Budget::new(SCANS_MAX),
            buffers: Buffers::new(limits.buffer_bytes_max, limits.queue_timeout),
            backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
        }
    }

    /// Rejects a write early if it could not even be queued, so that no memory is spent on reading
    /// its body.
    pub(crate) fn precheck_write(&self) -> Result<(), Problem> {
        match self.writes.is_exhausted() && self.queue.is_exhausted() {
            true => Err(self.queue_full_error(None, &self.writes, Limit::Writes)),
            false => Ok(()),
        }
    }

    /// Admits one write.
    pub(crate) async fn admit_write(&self, principal: Option<&str>) -> Result<Permit, Problem> {
        self.admit(principal, &self.writes, Limit::Writes).await
    }

    /// Admits all operations of a batch.
    pub(crate) async fn admit_batch(
        &self,
        principal: Option<&str>,
        operations: usize,
    ) -> Result<Permit, Problem> {
        let timeout = self.limits.queue_timeout;
        let acquire = self.batch_operations.acquire(principal, operations);
        tokio::time::timeout(timeout, acquire).await.map_err(|_| {
            let limit = self.batch_operations.limit(principal);
            let detail = format!(
                "no capacity for {operations} batch operations (limit {limit}) within {timeout:?} \
                 (http.queue_timeout). Retry later"
            );
            Problem::new(Code::Overloaded, detail).with_limit(Limit::Writes)
        })
    }

    /// Admits a count or a historical read. Call it before taking the view.
    pub(crate) async fn admit_scan(&self, principal: Option<&str>) -> Result<Permit, Problem> {
        let timeout = self.limits.queue_timeout;
        let acquire = self.scans.acquire(principal, 1);
        tokio::time::timeout(timeout, acquire).await.map_err(|_| {
            let limit = self.scans.limit(principal);
            let detail = format!(
                "{limit} counts and historical reads are in flight and none finished within {timeout:?} \
                 (http.queue_timeout). Retry later"
            );
            Problem::new(Code::Overloaded, detail).with_limit(Limit::Reads)
        })
    }

    /// Waits until a bulk request may run.
    pub(crate) async fn admit_bulk(
        &self,
        principal: Option<&str>,
        cost: Cost,
    ) -> Result<BulkPermit, Problem> {
        let timeout = self.limits.bulk_timeout;
        Box::pin(tokio::time::timeout(
            timeout,
            self.pacer.admit(principal, cost),
        ))
        .await
        .map_err(|_| {
            let detail = format!(
                "bulk request timed out after {timeout:?} in the queue. Send fewer at once, or \
                 raise http.bulk_share_percent"
            );
            Problem::new(Code::Overloaded, detail).with_limit(Limit::BulkShare)
        })
    }

    /// Calls [`Store::linearizable_view`] within the read limit. Does not authorize `principal`.
    pub(crate) async fn linearizable_view(&self, principal: Option<&str>) -> Result<View, Problem> {
        let _permit = self.admit(principal, &self.reads, Limit::Reads).await?;
        Ok(self.store.linearizable_view().await?)
    }

    /// Returns a permit for one backup download, to be held until it completes.
    pub(crate) fn admit_backup(&self) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.backups).try_acquire_owned().map_err(|_| {
            Problem::new(
                Code::Overloaded,
                format!(
                    "this node is already serving the maximum of {BACKUPS_MAX} concurrent \
                     backups. Retry later"
                ),
            )
        })
    }

    async fn admit(
        &self,
        principal: Option<&str>,
        budget: &Budget,
        limit: Limit,
    ) -> Result<Permit, Problem> {
        if let Some(permit) = budget.try_acquire(principal, 1) {
            return Ok(permit);
        }
        let _queued = self
            .queue
            .try_acquire(principal, 1)
            .ok_or_else(|| self.queue_full_error(principal, budget, limit))?;
        let timeout = self.limits.queue_timeout;
        Box::pin(tokio::time::timeout(timeout, budget.acquire(principal, 1))).await.map_err(|_| {
            let (in_flight, key) = (budget.limit(principal), limit.key());
            let detail = format!(
                "{in_flight} requests are in flight ({key}) and none finished within {timeout:?} \
                 (http.queue_timeout). Retry later"
            );
            Problem::new(Code::Overloaded, detail).with_limit(limit)
        })
    }

    fn queue_full_error(&self, principal: Option<&str>, budget: &Budget, limit: Limit) -> Problem {
        let (in_flight, key, waiting) = (
            budget.limit(principal),
            limit.key(),
            self.queue.limit(principal),
        );
        let detail = format!(
            "{in_flight} requests are in flight ({key}) and {waiting} are waiting \
             (http.queue_max). Retry later"
        );
        Problem::new(Code::Overloaded, detail).with_limit(limit)
    }

    /// Returns the number of queued requests.
    pub(crate) fn queue_len(&self) -> usize {
        self.queue.used()
    }
}
