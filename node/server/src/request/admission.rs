//! Admission control: limits the number of store requests that a node handles at once, and their
//! memory.
//!
//! Writes, and reads that need the leader, pass through an [`AdmissionGate`]. A limited number of
//! each may be in flight, a limited number may wait with a timeout, and the rest are rejected
//! immediately and told to retry. Client requests therefore queue here, at a few hundred bytes
//! each, and not inside Raft. Raft's own traffic, health checks, metrics, compute requests and
//! local reads are exempt from admission control. [Patient](crate::request::buffers) requests wait
//! for as long as their client does.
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

use hearthdb_raft::RaftStore;
use hearthdb_state::state::contents::View;

use crate::limits::AdmissionLimits;
use crate::request::budget::{Budget, Permit};
use crate::request::buffers::{Buffers, Requester};
use crate::request::list_memory::{ListBudget, ListReservation};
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

/// A kind of work, each with its own limit on concurrency.
#[derive(Clone, Copy)]
pub enum Work {
    /// One write. It waits in the queue of `http.queue_max`.
    Write,
    /// A read that needs the leader. It waits in the same queue.
    Read,
    /// All operations of a batch.
    Batch { operations: usize },
    /// A count or a historical read. Admit it before taking its view.
    Scan,
    /// A backup download. It never waits.
    Backup,
}

/// The store, wrapped with admission limits. All other store methods are reachable through `Deref`,
/// without limits.
pub struct AdmissionGate {
    store: Arc<RaftStore>,
    limits: AdmissionLimits,
    writes: Budget,
    reads: Budget,
    queue: Budget,
    batch_operations: Budget,
    scans: Budget,
    backups: Budget,
    pacer: Pacer,
    /// The memory budget for request bodies and large responses.
    pub buffers: Buffers,
    /// The memory budget for lists of any length.
    pub lists: Arc<ListBudget>,
}

impl Deref for AdmissionGate {
    type Target = RaftStore;

    fn deref(&self) -> &RaftStore {
        &self.store
    }
}

impl AdmissionGate {
    pub fn new(store: Arc<RaftStore>, limits: AdmissionLimits) -> Self {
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
            lists: ListBudget::new(limits.memory_quota_bytes, limits.reserve),
            backups: Budget::new(BACKUPS_MAX),
        }
    }

    /// Rejects a write early if it could not even be queued, so that no memory is spent on reading
    /// its body.
    pub fn precheck_write(&self) -> Result<(), Problem> {
        match self.writes.is_exhausted() && self.queue.is_exhausted() {
            true => Err(self.queue_full_error(None, &self.writes, Limit::Writes)),
            false => Ok(()),
        }
    }

    /// Admits `work`, which may run until the permit is dropped.
    ///
    /// # Errors
    /// Returns 429 if the work cannot wait, or is not admitted within `http.queue_timeout`.
    pub async fn admit(&self, requester: Requester<'_>, work: Work) -> Result<Permit, Problem> {
        let principal = requester.principal;
        let (budget, principal, units) = match work {
            Work::Write => (&self.writes, principal, 1),
            Work::Read => (&self.reads, principal, 1),
            Work::Batch { operations } => (&self.batch_operations, principal, operations),
            Work::Scan => (&self.scans, principal, 1),
            // The budget is too small to divide into shares.
            Work::Backup => (&self.backups, None, 1),
        };
        if let Some(permit) = budget.try_acquire(principal, units) {
            return Ok(permit);
        }
        let limit = match work {
            Work::Write | Work::Batch { .. } => Limit::Writes,
            Work::Read | Work::Scan => Limit::Reads,
            Work::Backup => {
                let detail = format!(
                    "this node is already serving the maximum of {BACKUPS_MAX} concurrent backups. \
                     Retry later"
                );
                return Err(Problem::new(Code::Overloaded, detail));
            }
        };
        let _queued = if matches!(work, Work::Write | Work::Read) && requester.connection.is_none()
        {
            let queued = self.queue.try_acquire(principal, 1);
            Some(queued.ok_or_else(|| self.queue_full_error(principal, budget, limit))?)
        } else {
            None
        };
        let timeout = self.limits.queue_timeout;
        // Boxed, so that the rare wait does not enlarge the future of every request.
        let wait =
            Box::pin(self.buffers.wait(requester, timeout, budget.acquire(principal, units)));
        wait.await?.ok_or_else(|| {
            let max = budget.limit(principal);
            let cause = match work {
                Work::Batch { .. } => {
                    format!("no capacity for {units} batch operations (limit {max})")
                }
                Work::Scan => {
                    format!("{max} counts and historical reads are in flight and none finished")
                }
                _ => format!("{max} requests are in flight ({}) and none finished", limit.key()),
            };
            let detail = format!("{cause} within {timeout:?} (http.queue_timeout). Retry later");
            Problem::new(Code::Overloaded, detail).with_limit(limit)
        })
    }

    /// Returns an empty reservation for a list. See [`Caller::resize_list`](super::caller::Caller::resize_list).
    pub fn open_list(&self) -> ListReservation {
        self.lists.open(self.store.memory_bytes())
    }

    /// Waits until a bulk request may run.
    pub(super) async fn pace(
        &self,
        requester: Requester<'_>,
        cost: Cost,
    ) -> Result<BulkPermit, Problem> {
        let timeout = self.limits.bulk_timeout;
        let turn = Box::pin(self.pacer.admit(requester.principal, cost));
        Box::pin(self.buffers.wait(requester, timeout, turn)).await?.ok_or_else(|| {
            let detail = format!(
                "bulk request timed out after {timeout:?} in the queue. Send fewer at once, or \
                 raise http.bulk_share_percent"
            );
            Problem::new(Code::Overloaded, detail).with_limit(Limit::BulkShare)
        })
    }

    /// Calls [`RaftStore::linearizable_view`] within the read limit. Does not authorize the client.
    pub async fn linearizable_view(&self, requester: Requester<'_>) -> Result<View, Problem> {
        let _permit = self.admit(requester, Work::Read).await?;
        Ok(self.store.linearizable_view().await?)
    }

    /// Like [`Self::linearizable_view`], but takes no view.
    pub async fn catch_up(&self, requester: Requester<'_>) -> Result<(), Problem> {
        let _permit = self.admit(requester, Work::Read).await?;
        Ok(self.store.catch_up_with_leader().await?)
    }

    fn queue_full_error(&self, principal: Option<&str>, budget: &Budget, limit: Limit) -> Problem {
        let (in_flight, key, waiting) =
            (budget.limit(principal), limit.key(), self.queue.limit(principal));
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
