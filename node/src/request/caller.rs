//! The client of a request, and its access to the store.
//!
//! Credentials are first checked against the local state, which may lag. A read is therefore
//! authorized again after its view is taken, and a write carries its principal to the state
//! machine.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_raft::{
    CommittedWrite, IdempotencyKey, KeyRange, Op, PinnedRecord, Principal, State, View,
    WriteContext, WriteError, lock_name_of_key,
};

use crate::request::access::ClientIdentity;
use crate::request::admission::{AdmissionGate, Work};
use crate::request::app::App;
use crate::request::budget::Permit;
use crate::request::buffers::{ConnectionShare, Requester, Reservation};
use crate::request::pacer::{BulkPermit, Cost, yield_to_consensus};
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;
use crate::security::grant::{Role, covers};

/// Delay before a patient write is offered again to a leader that is at `raft.proposals_max`.
const BUSY_LEADER_DELAY: Duration = Duration::from_millis(10);

/// Consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// Reflects every write acknowledged before the read started.
    Linearizable,
    /// Reflects every write acknowledged at least this long before the read started.
    BoundedStaleness(Duration),
    /// Reflects the writes that this node has applied.
    Local,
}

/// The idempotency key of a write, and its age.
#[derive(Clone, Copy)]
pub(crate) struct Idempotency<'a> {
    pub(crate) key: &'a IdempotencyKey,
    /// The time between the client's first attempt and `sent_at`.
    pub(crate) age: Duration,
    /// The earliest time at which the client may have sent this attempt.
    pub(crate) sent_at: Instant,
}

/// The size of a result, for [`Caller::read_and_reserve`].
pub(crate) struct ResultSize {
    /// The memory that the response needs.
    bytes: usize,
    /// The cost for which to wait without holding the result.
    cost: Cost,
}

impl ResultSize {
    /// Returns the size of a result that is too expensive to read twice. Its request paces itself
    /// afterwards.
    pub(crate) fn unpaced(bytes: usize) -> Self {
        Self { bytes, cost: Cost(0) }
    }
}

/// The client of one request. It has no principal if authentication is disabled.
pub(crate) struct Caller {
    pub(crate) app: Arc<App>,
    pub(crate) identity: Option<ClientIdentity>,
    /// Whether the request needs no authentication.
    pub(crate) is_public: bool,
    /// Set if the request is [patient](crate::request::buffers).
    pub(crate) connection: Option<Arc<ConnectionShare>>,
    /// Set when the request turns out to be a bulk request.
    bulk_permit: OnceLock<BulkPermit>,
}

/// Returns the error for a request that reached a handler without its identity, which is a bug.
pub(crate) fn not_authenticated() -> Problem {
    Problem::new(Code::Internal, "the request was not authenticated")
}

impl Caller {
    pub(crate) fn new(app: Arc<App>, identity: Option<ClientIdentity>) -> Self {
        Self { app, identity, is_public: false, connection: None, bulk_permit: OnceLock::new() }
    }

    pub(crate) fn requester(&self) -> Requester<'_> {
        Requester { principal: self.principal_name(), connection: self.connection.as_deref() }
    }

    pub(crate) fn principal(&self) -> Option<&Principal> {
        self.identity.as_ref().map(|identity| &*identity.principal)
    }

    /// Returns the name of the principal.
    pub(crate) fn principal_name(&self) -> Option<&str> {
        self.principal().map(|principal| &*principal.name)
    }

    /// Returns the store, or 503 if it does not open in time.
    pub(crate) async fn store(&self) -> Result<&AdmissionGate, Problem> {
        if let Some(store) = self.app.store.get() {
            return Ok(store);
        }
        // Only the store knows whether anonymous clients are admitted.
        let store = self.app.store().await?;
        self.revalidate().map(|()| store)
    }

    /// Fails with 401 if this node knows that the credentials are no longer valid.
    pub(crate) fn revalidate(&self) -> Result<(), Problem> {
        if self.is_public {
            return Ok(());
        }
        let checked = self.app.access.revalidate(self.identity.as_ref(), self.app.store.get());
        checked.map_err(|error| Problem::new(Code::Unauthenticated, error.to_string()))
    }

    /// Fails with 401 if the credentials were revoked before this call, on any node. It guards the
    /// actions that bypass the state machine.
    pub(crate) async fn revalidate_with_leader(&self) -> Result<(), Problem> {
        let store = self.store().await?;
        let has_users = !store.accounts().users.is_empty();
        if self.principal().map_or(has_users, |principal| principal.token_id.is_some()) {
            store.linearizable_view(self.requester()).await?;
        }
        self.revalidate()
    }

    /// Fails with 403 unless the principal may read and write all `keys`. Each key is paired with
    /// its field name.
    pub(crate) fn authorize_keys<'a, F: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = (F, &'a str)>,
    ) -> Result<(), Problem> {
        if self.has_all_keys() {
            return Ok(());
        }
        keys.into_iter().try_for_each(|(field, key)| {
            let range = KeyRange::single(key);
            self.authorize_range(Role::Write, field.as_ref(), &range)?;
            self.authorize_range(Role::Read, field.as_ref(), &range)
        })
    }

    /// Fails with 403 unless the principal may write every key and lock of `sessions`.
    pub(crate) async fn authorize_attached_keys(&self, sessions: &[u64]) -> Result<(), Problem> {
        if self.has_all_keys() || sessions.is_empty() {
            return Ok(());
        }
        let view = Box::pin(self.linearizable_view()).await?;
        sessions.iter().flat_map(|id| view.attached_keys(*id)).try_for_each(|key| {
            let name = lock_name_of_key(key).map_or(&**key, str::as_bytes);
            self.authorize_range(Role::Write, "session", &KeyRange::single(name))
        })
    }

    /// See [`ClientIdentity::is_ordinary_user`].
    pub(crate) fn is_ordinary_user(&self) -> bool {
        self.identity.as_ref().is_some_and(ClientIdentity::is_ordinary_user)
    }

    /// Returns whether the principal's role applies to all keys.
    fn has_all_keys(&self) -> bool {
        self.identity.as_ref().is_none_or(|identity| identity.permissions.is_none())
    }

    /// Fails with 403 unless the principal has at least `role`.
    pub(crate) fn authorize_role(&self, role: Role) -> Result<(), Problem> {
        match &self.identity {
            Some(identity) => self.app.access.check_role(identity, role),
            None if self.app.access.is_configured => Err(not_authenticated()),
            None => Ok(()),
        }
    }

    /// Fails with 403 unless the principal has the role `access`, and that access to `range`.
    pub(crate) fn authorize_range(
        &self,
        access: Role,
        field: &str,
        range: &KeyRange,
    ) -> Result<(), Problem> {
        self.authorize_role(access)?;
        let Some(identity) = &self.identity else { return Ok(()) };
        if identity.permissions.as_ref().is_none_or(|granted| covers(granted, access, range)) {
            return Ok(());
        }
        // A stream may be older than the permission.
        let current = self.app.store.get().and_then(|store| identity.refreshed(&store.accounts()));
        self.app.access.check_range(current.as_ref().unwrap_or(identity), access, field, range)
    }

    /// Returns whether the principal may use a session that was created by `owner`.
    pub(crate) fn may_use_session_of(&self, owner: &str) -> bool {
        self.principal().is_none_or(|principal| principal.may_use_session_of(owner))
    }

    /// Admits `work` within the principal's share. See [`AdmissionGate::admit`].
    pub(crate) async fn admit(&self, work: Work) -> Result<Permit, Problem> {
        self.store().await?.admit(self.requester(), work).await
    }

    /// Returns the context of a write by this principal.
    pub(crate) fn write_context(&self) -> WriteContext {
        WriteContext { principal: self.principal().cloned(), ..WriteContext::default() }
    }

    /// Admits and writes `op`. `context` comes from [`Caller::write_context`].
    pub(crate) async fn write(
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
    pub(crate) async fn write_admitted(
        &self,
        op: &Op,
        context: &WriteContext,
        idempotency: Option<Idempotency<'_>>,
    ) -> Result<CommittedWrite, Problem> {
        let store = self.store().await?;
        // The state machine cannot check credentials from this node's configuration.
        if self.principal().is_some_and(|principal| principal.token_id.is_none()) {
            self.revalidate()?;
        }
        let age = |it: Idempotency<'_>| it.age + it.sent_at.elapsed();
        let written = match idempotency {
            Some(it) => store.write_idempotent(context, op, it.key, age(it)).await,
            None => store.write_with_context(context, op).await,
        };
        written.map_err(|error| match error {
            WriteError::OutcomeUnknown { .. } => {
                Problem::from(error).with_retryable(match idempotency {
                    Some(it) => store.accepts_retry(age(it)),
                    // Repeating these operations has no further effect.
                    None => matches!(op, Op::AcquireLock { .. } | Op::Compact { .. }),
                })
            }
            _ => error.into(),
        })
    }

    /// Returns a view with `consistency` in which the credentials are valid and, for a local read,
    /// an upper bound of its age if one is known.
    ///
    /// The view lacks `revision` only if it does not exist yet. The client may have learned it from
    /// another node, so a local view that lacks it is replaced by a linearizable one.
    pub(crate) async fn read(
        &self,
        consistency: Consistency,
        revision: Option<u64>,
    ) -> Result<(View, Option<Duration>), Problem> {
        if consistency != Consistency::Linearizable {
            let store = self.store().await?;
            let (view, age) = store.local_view()?;
            let (is_fresh, age) = match consistency {
                Consistency::BoundedStaleness(max) => (age.is_some_and(|age| age <= max), None),
                // A node that is joining replays the past, including its access rules.
                _ => (
                    age.is_some()
                        || view.membership.nodes().any(|it| *it.0 == store.identity().node_id),
                    age,
                ),
            };
            if is_fresh && revision <= Some(view.revision()) {
                return self.revalidate().map(|()| (view, age));
            }
        }
        Ok((self.linearizable_view().await?, None))
    }

    /// Returns a linearizable view in which the credentials are valid.
    pub(crate) async fn linearizable_view(&self) -> Result<View, Problem> {
        let view = self.store().await?.linearizable_view(self.requester()).await?;
        self.revalidate().map(|()| view)
    }

    /// Returns a local view, at `revision` or later, in which the credentials are valid.
    pub(crate) async fn view_at_least(&self, revision: u64) -> Result<View, Problem> {
        let store = self.store().await?;
        let view = store.view_at_least(store.unchecked_view(), revision).await?;
        self.revalidate().map(|()| view)
    }

    /// Reserves `bytes` for data that the client will read.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Reservation, Problem> {
        let buffers = &self.store().await?.buffers;
        buffers.reserve_read(self.requester(), bytes).await
    }

    /// Starts the reservation for a request body and the work on it. See [`Caller::grow`].
    pub(crate) async fn reserve_body(&self) -> Result<Reservation, Problem> {
        let buffers = &self.store().await?.buffers;
        buffers.reserve(self.principal_name(), 0).await
    }

    /// Adds `bytes` to a reservation from [`Caller::reserve_body`].
    pub(crate) async fn grow(
        &self,
        reservation: &mut Reservation,
        bytes: usize,
    ) -> Result<(), Problem> {
        let buffers = &self.store().await?.buffers;
        buffers.grow(self.principal_name(), reservation, bytes).await
    }

    /// Runs `read` on `view`, and reserves the memory for its result.
    ///
    /// If the request must wait for memory or its turn, the result is dropped and read again from a
    /// new view after the wait. A view keeps overwritten values in memory, so waiting requests hold
    /// neither results nor views.
    pub(crate) async fn read_and_reserve<T, E, F>(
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
    pub(crate) async fn pace(&self, cost: Cost) -> Result<(), Problem> {
        if cost > Cost::ORDINARY_MAX && !self.is_bulk() {
            let permit = self.store().await?.pace(self.requester(), cost).await?;
            self.bulk_permit.get_or_init(|| permit);
            yield_to_consensus().await;
        }
        Ok(())
    }

    pub(crate) fn is_bulk(&self) -> bool {
        self.bulk_permit.get().is_some()
    }

    /// Reads a value. Its memory is reserved from before the read until the result is dropped.
    pub(crate) async fn read_value(&self, record: &PinnedRecord) -> Result<Bytes, Problem> {
        let reservation = self.reserve(record.value_bytes()).await?;
        Ok(reservation.into_body(self.store().await?.read_value(record).await?))
    }

    /// Calls [`Caller::read_and_reserve`] for a response of `size_bytes(view)`, and returns the
    /// view to build it from.
    pub(crate) async fn reserve_response(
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
