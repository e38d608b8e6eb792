//! The client of a request, and its access to the store.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use bytes::Bytes;
use hearthdb_raft::{RaftStore, WriteError};
use hearthdb_state::command::context::WriteContext;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{IdempotencyKey, Op};
use hearthdb_state::command::principal::{Principal, Submitter};
use hearthdb_state::command::reply::Rejection;
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::policy::Action;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::state::sessions::Session;
use hearthdb_state::types::write_outcome::CommittedWrite;

use crate::request::access::authorization::Authorization;
use crate::request::admission::{AdmissionGate, Work};
use crate::request::budget::Permit;
use crate::request::buffers::{ConnectionShare, Requester, Reservation};
use crate::request::list_memory::{self, ListReservation};
use crate::request::node_state::NodeState;
use crate::request::pacer::{BulkPermit, Cost};
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;
use crate::runtime::yield_to_consensus;

/// Delay before a patient write is offered again to a leader that is at `raft.proposals_max`.
const BUSY_LEADER_DELAY: Duration = Duration::from_millis(10);
/// Maximum estimated cost of a list, so that one list leaves capacity for other bulk requests.
const SCAN_COST_MAX: usize = 1024;
/// Number of keys that can be counted or skipped for the cost of one operation.
const COUNTED_KEYS_PER_COST: usize = 32;
/// A value up to this size that is already in memory counts as part of the fixed cost of a request,
/// like its headers.
const UNCHARGED_BYTES_MAX: usize = 4096;

/// Consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Reflects every write acknowledged before the read started.
    Linearizable,
    /// Reflects every write acknowledged at least this long before the read started.
    BoundedStaleness(Duration),
    /// Reflects the writes that this node has applied.
    Local,
}

/// The idempotency key of a write, and its age.
#[derive(Clone, Copy)]
pub struct Idempotency<'a> {
    pub key: &'a IdempotencyKey,
    /// The time between the client's first attempt and `sent_at`.
    pub age: Duration,
    /// The earliest time at which the client may have sent this attempt.
    pub sent_at: Instant,
}

/// The size of a result, for [`Caller::read_and_reserve`].
pub struct ResultSize {
    /// The memory that the response needs.
    bytes: usize,
    /// The cost for which to wait without holding the result.
    cost: Cost,
}

impl ResultSize {
    /// Returns the size of a result that is too expensive to read twice. Its request paces itself
    /// afterwards.
    pub fn unpaced(bytes: usize) -> Self {
        Self { bytes, cost: Cost(0) }
    }
}

/// The client of one request, which has been admitted.
pub struct Caller {
    pub node: Arc<NodeState>,
    pub authorization: Authorization,
    /// Set if the request is [patient](crate::request::buffers).
    pub connection: Option<Arc<ConnectionShare>>,
    /// Set when the request turns out to be a bulk request.
    bulk_permit: OnceLock<BulkPermit>,
    /// Whether the application enqueues jobs whose rows the principal may not write.
    pub(crate) is_enqueuer: bool,
}

impl Caller {
    pub fn new(node: Arc<NodeState>, authorization: Authorization) -> Self {
        Self {
            node,
            authorization,
            connection: None,
            bulk_permit: OnceLock::new(),
            is_enqueuer: false,
        }
    }

    /// Like [`Caller::new`], but fails if the node has stopped.
    pub(crate) fn upgrade(
        node: &Weak<NodeState>,
        authorization: &Authorization,
    ) -> Result<Self, Problem> {
        Ok(Self::new(node.upgrade().ok_or_else(Problem::stopped)?, authorization.clone()))
    }

    pub fn requester(&self) -> Requester<'_> {
        Requester { principal: self.principal_name(), connection: self.connection.as_deref() }
    }

    /// Returns the name of the principal, unless it is anonymous.
    pub fn principal_name(&self) -> Option<&str> {
        self.authorization.principal_name()
    }

    /// Returns the store, or 503 if it does not open in time.
    pub async fn store(&self) -> Result<&AdmissionGate, Problem> {
        self.node.store().await
    }

    /// Returns the principal, or 401 or 403 if this node knows that the request is no longer
    /// allowed.
    pub fn check(&self) -> Result<Cow<'_, Principal>, Problem> {
        self.authorization.check(&self.node, None)
    }

    /// Fails with 403 unless the principal may perform `action` on the `range` in `field`.
    pub fn authorize(&self, action: Action, field: &str, range: &KeyRange) -> Result<(), Problem> {
        self.authorization.check(&self.node, Some((action, field, range))).map(drop)
    }

    /// Fails with 403 unless the principal may both write and read the `range` in `field`.
    pub async fn authorize_update(&self, field: &str, range: &KeyRange) -> Result<(), Problem> {
        self.authorization.require(&self.node, Action::Write, field, range).await?;
        self.authorization.require(&self.node, Action::Read, field, range).await
    }

    /// Guards a change that bypasses the state machine. See [`Authorization::check_with_leader`].
    pub async fn check_with_leader(&self) -> Result<(), Problem> {
        self.authorization.check_with_leader(&self.node).await
    }

    /// Returns a session if it exists. Fails with 403 unless [`State::may_use_session`] allows it.
    pub fn session<'a>(
        &self,
        view: &'a State,
        action: Action,
        id: u64,
    ) -> Result<Option<Session<'a>>, Problem> {
        let principal = self.check()?;
        match view.session(id) {
            Some(_) if action == Action::Write && view.is_job_session(id) => {
                Err(Rejection::ReservedForJob.into())
            }
            Some(it) if !view.may_use_session(&principal, action, &it) => {
                Err(Rejection::ForeignSession(id).into())
            }
            session => Ok(session),
        }
    }

    /// Returns the view by which a renewal is authorized, because it bypasses the log. It also
    /// bypasses the read budget, so that overload does not make sessions expire.
    pub async fn renewal_view(&self) -> Result<View, Problem> {
        Ok(self.store().await?.session_view().await?)
    }

    /// Admits `work` within the principal's share. See [`AdmissionGate::admit`].
    pub async fn admit(&self, work: Work) -> Result<Permit, Problem> {
        self.store().await?.admit(self.requester(), work).await
    }

    /// Paces a list, and admits it as a scan if it counts common prefixes or reads the past.
    pub async fn admit_scan(&self, request: &RangeRequest) -> Result<Option<Permit>, Problem> {
        self.pace(scan_cost(self.store().await?, request)).await?;
        if request.count && request.rollup.is_some() || request.revision.is_some() {
            return self.admit(Work::Scan).await.map(Some);
        }
        Ok(None)
    }

    /// Admits and writes `op` as this principal.
    pub async fn write(
        &self,
        op: &Op,
        context: &mut WriteContext,
        idempotency: Option<Idempotency<'_>>,
    ) -> Result<CommittedWrite, Problem> {
        let _permit = self.admit(Work::Write).await?;
        context.bulk = self.is_bulk();
        loop {
            match self.write_admitted(op, context, idempotency).await {
                // The leader did not propose the write.
                Err(problem)
                    if self.connection.is_some()
                        && matches!(problem.limit(), Some(Limit::Proposals)) => {}
                result => return result,
            }
            Box::pin(tokio::time::sleep(BUSY_LEADER_DELAY)).await;
        }
    }

    /// Writes `op`, for which the caller holds a permit.
    pub async fn write_admitted(
        &self,
        op: &Op,
        context: &WriteContext,
        idempotency: Option<Idempotency<'_>>,
    ) -> Result<CommittedWrite, Problem> {
        let store = self.store().await?;
        let age = |it: Idempotency<'_>| it.age + it.sent_at.elapsed();
        let submitter = self.submitter(op)?;
        let context = WriteContext { submitter, ..context.clone() };
        let written = match idempotency {
            Some(it) => store.write_idempotent(&context, op, it.key, age(it)).await,
            None => store.write_with_context(&context, op).await,
        };
        if matches!(written, Err(WriteError::Rejected(Rejection::AccessChanged))) {
            // The read checks the current policy, and fails as the client's next request would.
            Box::pin(self.linearizable_view()).await?;
        }
        written.map_err(|error| match error {
            WriteError::OutcomeUnknown { .. } => {
                Problem::from(error).with_retryable(match idempotency {
                    Some(it) => store.accepts_retry(age(it)),
                    // Repeating these operations has no further effect.
                    None => matches!(
                        op,
                        Op::AcquireLock { .. }
                            | Op::Compact { .. }
                            | Op::CreateIndex { .. }
                            | Op::HoldHistory { .. }
                    ),
                })
            }
            _ => error.into(),
        })
    }

    fn submitter(&self, op: &Op) -> Result<Submitter, Problem> {
        let principal = self.check()?.into_owned();
        if self.is_enqueuer {
            return Ok(Submitter::Enqueuer(principal));
        }
        let submitter = Submitter::new(principal, op);
        // The state machine does not know the lock of a job that is between two runs.
        if let Op::AcquireLock { lock, .. } = op
            && !submitter.is_application()
            && self.node.hosted.jobs.declared_locks().any(|declared| declared == lock)
        {
            return Err(Rejection::ReservedForJob.into());
        }
        Ok(submitter)
    }

    /// Returns a view with `consistency` in which the request is allowed and, for a local read,
    /// an upper bound of its age if one is known.
    ///
    /// The view lacks `revision` only if it does not exist yet. The client may have learned it from
    /// another node, so a local view that lacks it is replaced by a linearizable one.
    pub async fn read(
        &self,
        consistency: Consistency,
        revision: Option<u64>,
    ) -> Result<(View, Option<Duration>), Problem> {
        if consistency != Consistency::Linearizable {
            let store = self.store().await?;
            let (view, age) = store.local_view()?;
            let (is_fresh, age) = match consistency {
                Consistency::BoundedStaleness(max) => (age.is_some_and(|age| age <= max), None),
                // A node that is joining replays the past.
                _ => (
                    age.is_some()
                        || view.membership.nodes().any(|it| *it.0 == store.identity().node_id),
                    age,
                ),
            };
            if is_fresh && revision <= Some(view.revision()) {
                return self.check().map(|_| (view, age));
            }
        }
        Ok((self.linearizable_view().await?, None))
    }

    /// Returns a linearizable view in which the request is allowed.
    pub async fn linearizable_view(&self) -> Result<View, Problem> {
        let view = self.store().await?.linearizable_view(self.requester()).await?;
        self.check().map(|_| view)
    }

    /// Calls `read` on a linearizable state, without a view, which would slow the next write. `read` must
    /// be brief.
    pub async fn peek_linearizable<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, Problem> {
        let store = self.store().await?;
        store.catch_up(self.requester()).await?;
        self.check()?;
        Ok(store.peek(read)?)
    }

    /// Returns a local view, at `revision` or later, in which the request is allowed.
    pub async fn view_at_least(&self, revision: u64) -> Result<View, Problem> {
        let store = self.store().await?;
        let view = store.view_at_least(store.unchecked_view()?, revision).await?;
        self.check().map(|_| view)
    }

    /// Reserves `bytes` for data that the client will read.
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, Problem> {
        let buffers = &self.store().await?.buffers;
        buffers.reserve_read(self.requester(), bytes).await
    }

    /// Waits until `list` holds `bytes`, which should have passed [`ListReservation::check`]. The request
    /// must hold no reservation for reads, because the holder of a list may wait for one.
    pub async fn resize_list(
        &self,
        list: &mut ListReservation,
        bytes: usize,
    ) -> Result<(), Problem> {
        let requester = self.requester();
        if list.try_resize(requester, bytes) {
            return Ok(());
        }
        let buffers = &self.store().await?.buffers;
        let resized = buffers.wait(requester, list_memory::WAIT_MAX, list.resize(requester, bytes));
        Box::pin(resized).await?.ok_or_else(list_memory::timed_out)
    }

    /// Starts the reservation for a request body and the work on it. See [`Caller::grow`].
    pub async fn reserve_body(&self) -> Result<Reservation, Problem> {
        let buffers = &self.store().await?.buffers;
        buffers.reserve(self.principal_name(), 0).await
    }

    /// Adds `bytes` to a reservation from [`Caller::reserve_body`].
    pub async fn grow(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), Problem> {
        let buffers = &self.store().await?.buffers;
        buffers.grow(self.principal_name(), reservation, bytes).await
    }

    /// Runs `read` on `view`, and reserves the memory for its result.
    ///
    /// If the request must wait for memory or its turn, the result is dropped and read again from a
    /// new view after the wait. A view keeps overwritten values in memory, so waiting requests hold
    /// neither results nor views.
    pub async fn read_and_reserve<T, E, F>(
        &self,
        mut view: View,
        read: impl Fn(View) -> F,
    ) -> Result<(T, Reservation), E>
    where
        E: From<Problem>,
        F: Future<Output = Result<(T, ResultSize), E>>,
    {
        let store = self.store().await?;
        let mut reserved = None;
        loop {
            let revision = view.revision();
            let (result, ResultSize { bytes: needed, cost }) = read(view).await?;
            let (reservation, next_bytes) = match reserved.take() {
                None if cost > Cost::ORDINARY_MAX => (None, needed),
                None => (store.buffers.try_reserve_read(self.requester(), needed), needed),
                // Doubling ends the loop even if the result keeps growing.
                Some((reservation, bytes)) => {
                    ((needed <= bytes).then_some(reservation), 2 * needed)
                }
            };
            if let Some(reservation) = reservation {
                return Ok((result, reservation));
            }
            drop(result);
            reserved = Some((self.reserve(next_bytes).await?, next_bytes));
            self.pace(cost).await?;
            view = self.view_at_least(revision).await?;
        }
    }

    /// Waits for the request's turn if `cost` makes it a bulk request. The turn lasts until `self`
    /// is dropped.
    pub async fn pace(&self, cost: Cost) -> Result<(), Problem> {
        if cost > Cost::ORDINARY_MAX && !self.is_bulk() {
            let permit = self.store().await?.pace(self.requester(), cost).await?;
            self.bulk_permit.get_or_init(|| permit);
            yield_to_consensus().await;
        }
        Ok(())
    }

    pub fn is_bulk(&self) -> bool {
        self.bulk_permit.get().is_some()
    }

    /// Reads a value. Its memory is reserved from before the read until the result is dropped.
    pub async fn read_value(&self, record: &PinnedRecord) -> Result<Bytes, Problem> {
        let reservation = self.reserve(record.value_bytes()).await?;
        Ok(reservation.into_body(self.store().await?.read_value(record).await?))
    }

    /// Like [`Caller::read_value`], but reserves nothing for a small value that is in memory.
    pub async fn value(&self, record: &PinnedRecord) -> Result<Bytes, Problem> {
        let is_small = record.value_bytes() <= UNCHARGED_BYTES_MAX;
        match is_small.then(|| record.try_read()).flatten() {
            Some(value) => Ok(value),
            // Boxed, so that it does not enlarge the future of every read.
            None => Box::pin(self.read_value(record)).await,
        }
    }

    /// Calls [`Caller::read_and_reserve`] for a response of `size_bytes(view)`, and returns the
    /// view to build it from.
    pub async fn reserve_response(
        &self,
        view: View,
        size_bytes: impl Fn(&State) -> usize,
    ) -> Result<(View, Reservation), Problem> {
        let measure = |view: View| {
            let bytes = size_bytes(&view);
            let cost = Cost::of_bytes(bytes);
            std::future::ready(Ok((view, ResultSize { bytes, cost })))
        };
        self.read_and_reserve(view, measure).await
    }
}

/// Estimates the cost of reading the past and of counting common prefixes, from the local state.
/// In the present, the index provides a count or an offset in logarithmic time.
fn scan_cost(store: &RaftStore, request: &RangeRequest) -> Cost {
    let saturate = |number| usize::try_from(number).unwrap_or(usize::MAX);
    let range_cost = || {
        saturate(store.unchecked_view().map_or(0, |view| view.count_client_keys(&request.range)))
            / COUNTED_KEYS_PER_COST
    };
    let mut cost = 0;
    if let Some(past) = request.revision {
        let newer_revisions = saturate(store.revision().saturating_sub(past));
        // Each key of the page that changed since the revision needs a read from disk.
        cost +=
            newer_revisions.min(request.limit) + saturate(request.offset) / COUNTED_KEYS_PER_COST;
        if request.count {
            // A count visits the leaves of the index that have received a key since.
            cost += newer_revisions.min(range_cost());
        }
    }
    if request.count && request.rollup.is_some() {
        cost += 2 * range_cost();
    }
    Cost(cost.min(SCAN_COST_MAX))
}

impl FromRequestParts<Arc<NodeState>> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, node: &Arc<NodeState>) -> Result<Self, Problem> {
        let missing = || Problem::new(Code::Internal, "the request was not authorized");
        Ok(Self::new(Arc::clone(node), parts.extensions.remove().ok_or_else(missing)?))
    }
}
