//! The client of a request, and its access to the store.
//!
//! Credentials are first checked against the local state, which may lag. A read is therefore
//! authorized again after its view is taken, and a write carries its principal to the state
//! machine.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use hearth_raft::{KeyRange, PinnedRecord, Principal, State, View};

use crate::request::access::ClientIdentity;
use crate::request::admission::AdmissionGate;
use crate::request::app::App;
use crate::request::buffers::Reservation;
use crate::request::pacer::{BulkPermit, Cost};
use crate::request::problem::{Code, Problem};
use crate::security::grant::Role;

/// The client of one request. It has no principal if authentication is disabled.
pub(crate) struct Caller {
    pub(crate) app: Arc<App>,
    identity: Option<ClientIdentity>,
    /// Set when the request turns out to be a bulk request.
    bulk_permit: OnceLock<BulkPermit>,
}

/// Returns the error for a request that reached a handler without its identity, which is a bug.
pub(crate) fn not_authenticated() -> Problem {
    Problem::new(Code::Internal, "the request was not authenticated")
}

impl Caller {
    pub(crate) fn new(app: Arc<App>, identity: Option<ClientIdentity>) -> Self {
        Self {
            app,
            identity,
            bulk_permit: OnceLock::new(),
        }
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
        self.app.store().await
    }

    /// Fails with 401 if this node knows that the credentials are no longer valid.
    pub(crate) fn revalidate(&self) -> Result<(), Problem> {
        let (Some(credentials), Some(access)) = (&self.identity, &self.app.access) else {
            return Ok(());
        };
        access
            .revalidate(credentials, self.app.store.get())
            .map_err(|error| Problem::unauthenticated(error.to_string()))
    }

    /// Fails with 401 if the credentials were revoked before this call, on any node. It guards the
    /// actions that bypass the state machine.
    pub(crate) async fn revalidate_with_leader(&self) -> Result<(), Problem> {
        if self
            .principal()
            .is_some_and(|principal| principal.token_id.is_some())
        {
            self.store()
                .await?
                .linearizable_view(self.principal_name())
                .await?;
        }
        self.revalidate()
    }

    /// Fails with 403 unless the principal may access all `keys`. Each key is paired with its field
    /// name.
    pub(crate) fn authorize_keys<'a, F: AsRef<str>>(
        &self,
        keys: impl IntoIterator<Item = (F, &'a str)>,
    ) -> Result<(), Problem> {
        let (Some(credentials), Some(access)) = (&self.identity, &self.app.access) else {
            return Ok(());
        };
        if credentials.grant.prefixes.is_empty() {
            return Ok(());
        }
        keys.into_iter()
            .try_for_each(|(field, key)| access.check_prefix(credentials, field.as_ref(), key))
    }

    /// Fails with 403 unless the principal has at least `role`.
    pub(crate) fn authorize_role(&self, role: Role) -> Result<(), Problem> {
        match (&self.app.access, &self.identity) {
            (None, _) => Ok(()),
            (Some(access), Some(identity)) => access.check_role(identity, role),
            (Some(_), None) => Err(not_authenticated()),
        }
    }

    /// Fails with 403 unless `range` lies within one of the principal's prefixes.
    pub(crate) fn authorize_range(&self, field: &str, range: &KeyRange) -> Result<(), Problem> {
        match (&self.app.access, &self.identity) {
            (None, _) => Ok(()),
            (Some(access), Some(identity)) => access.check_range(identity, field, range),
            (Some(_), None) => Err(not_authenticated()),
        }
    }

    /// Returns whether the principal may use a session that was created by `owner`.
    pub(crate) fn may_use_session_of(&self, owner: &str) -> bool {
        self.principal()
            .is_none_or(|principal| principal.may_use_session_of(owner))
    }

    /// Returns a linearizable view in which the credentials are valid.
    pub(crate) async fn linearizable_view(&self) -> Result<View, Problem> {
        let view = self
            .store()
            .await?
            .linearizable_view(self.principal_name())
            .await?;
        self.revalidate().map(|()| view)
    }

    /// Returns a local view, at `revision` or later, in which the credentials are valid.
    pub(crate) async fn view_at_least(&self, revision: u64) -> Result<View, Problem> {
        let store = self.store().await?;
        let view = store
            .view_at_least(store.unchecked_view(), revision)
            .await?;
        self.revalidate().map(|()| view)
    }

    /// Runs `read` on `view`, and reserves the number of bytes that it returns with its result.
    ///
    /// If no memory is available, the result is dropped and read again from a new view after the
    /// wait, so that waiting requests hold neither results nor views.
    pub(crate) async fn read_and_reserve<T, E, F>(
        &self,
        mut view: View,
        read: impl Fn(View) -> F,
    ) -> Result<(T, Reservation), E>
    where
        E: From<Problem>,
        F: Future<Output = Result<(T, usize), E>>,
    {
        let (store, principal) = (self.store().await?, self.principal_name());
        let mut reserved = None;
        loop {
            let revision = view.revision();
            let (result, needed) = read(view).await?;
            let (reservation, next_bytes) = match reserved.take() {
                None => (store.buffers.try_reserve_read(principal, needed), needed),
                // Doubling ends the loop even if the result keeps growing.
                Some((reservation, bytes)) => {
                    ((needed <= bytes).then_some(reservation), 2 * needed)
                }
            };
            if let Some(reservation) = reservation {
                return Ok((result, reservation));
            }
            drop(result);
            let reservation = store.buffers.reserve_read(principal, next_bytes).await?;
            reserved = Some((reservation, next_bytes));
            view = self.view_at_least(revision).await?;
        }
    }

    /// Waits for the request's turn if `cost` makes it a bulk request. The turn lasts until `self`
    /// is dropped.
    pub(crate) async fn pace(&self, cost: Cost) -> Result<(), Problem> {
        if cost > Cost::ORDINARY_MAX && !self.is_bulk() {
            let permit = self
                .store()
                .await?
                .admit_bulk(self.principal_name(), cost)
                .await?;
            self.bulk_permit.get_or_init(|| permit);
        }
        Ok(())
    }

    pub(crate) fn is_bulk(&self) -> bool {
        self.bulk_permit.get().is_some()
    }

    /// Reads a value. Its memory is reserved from before the read until the result is dropped.
    pub(crate) async fn read_value(&self, record: &PinnedRecord) -> Result<Bytes, Problem> {
        let store = self.store().await?;
        let reservation = store
            .buffers
            .reserve_read(self.principal_name(), record.value_bytes())
            .await?;
        Ok(reservation.into_body(store.read_value(record).await?))
    }

    /// Reserves memory for a response of `size_bytes(view)`, and returns the view to build it from.
    ///
    /// A view keeps overwritten values in memory. If the request has to wait, it therefore drops
    /// `view` and continues with a newer one.
    pub(crate) async fn reserve_response(
        &self,
        view: View,
        size_bytes: impl Fn(&State) -> usize,
    ) -> Result<(View, Reservation), Problem> {
        let buffers = &self.store().await?.buffers;
        let (mut bytes, revision) = (size_bytes(&view), view.revision());
        if Cost::of_bytes(bytes) <= Cost::ORDINARY_MAX
            && let Some(reservation) = buffers.try_reserve_read(self.principal_name(), bytes)
        {
            return Ok((view, reservation));
        }
        drop(view);
        loop {
            let reservation = buffers.reserve_read(self.principal_name(), bytes).await?;
            self.pace(Cost::of_bytes(bytes)).await?;
            let view = self.view_at_least(revision).await?;
            match size_bytes(&view) {
                needed if needed <= bytes => return Ok((view, reservation)),
                // Doubling ends the loop even if the response keeps growing.
                needed => bytes = 2 * needed,
            }
        }
    }
}
