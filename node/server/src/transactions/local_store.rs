//! The backend of an application's [`Store`]: calls of the request layer, without HTTP.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use hearthdb_state::command::context::Fence;
use hearthdb_state::command::principal::APPLICATION_PRINCIPAL;
use hearthdb_state::state::contents::State;
use hearthdb_store::Store;
use hearthdb_store::backend::{StreamGuard, Written};
use parking_lot::Mutex;

use crate::request::access::authorization::Authorization;
use crate::request::caller::Caller;
use crate::request::problem::{Code, Outcome, Problem};
use crate::request::streams::{EventBuffers, Listener, StreamPermit};
use crate::transactions::position::Position;
use crate::transactions::scheduler::Scheduler;
use crate::transactions::setup;
use crate::transactions::web_sessions::WebSessions;

tokio::task_local! {
    /// The store of the request that this task handles.
    static HANDLER_STORE: HandlerStore;
}

/// The store of a request, for as long as its handler runs.
struct HandlerStore(Arc<LocalStore>);

impl Drop for HandlerStore {
    fn drop(&mut self) {
        if let Some(sessions) = self.0.web_sessions.get() {
            sessions.resume();
        }
    }
}

/// Passes the store of the calling handler to `action`, if there is one.
fn with_handler<T>(action: impl FnOnce(&Arc<LocalStore>) -> T) -> Option<T> {
    HANDLER_STORE.try_with(|handler| action(&handler.0)).ok()
}

/// The store of one node, as one principal.
pub struct LocalStore {
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) authorization: Authorization,
    /// The lock that every write and transaction requires.
    pub(super) fence: Option<Fence>,
    /// See [`LocalStore::for_backfills`].
    pub(super) is_backfill: bool,
    /// See [`LocalStore::for_backfills`].
    pub(super) leaves_headroom: bool,
    /// Whether every read and attempt asks the leader first.
    pub(super) is_current: bool,
    /// Whether it has its own [rights](super::rights) even behind a `Role`.
    pub(super) keeps_rights: bool,
    /// Those of this request, or of the one in which this store was cloned.
    web_sessions: OnceLock<Arc<WebSessions>>,
    writes: WriteCounts,
    /// Whether the method of its request is one that only reads, such as `GET`.
    pub is_read_request: AtomicBool,
    /// Set on the store of a request that is behind the layer `LocalReads`.
    position: OnceLock<Arc<Position>>,
    /// Those of the principal of the last stream that a handler has opened.
    event_buffers: Mutex<Option<EventBuffers>>,
    /// The store that counts the writes of this one, and has its position.
    parent: Option<Arc<Self>>,
}

/// The consequence that a write has for a repetition of its request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    /// It would be applied again.
    Plain,
    /// It would find its record.
    ExactlyOnce,
    /// None, because it only validates reads.
    Validation,
}

/// Numbers of writes that were applied, may have been, or are in progress.
#[derive(Default)]
struct WriteCounts {
    /// The transactions of exactly-once requests.
    once: AtomicUsize,
    other: AtomicUsize,
}

impl LocalStore {
    pub fn new(
        scheduler: &Arc<Scheduler>,
        authorization: Authorization,
        fence: Option<Fence>,
    ) -> Arc<Self> {
        Arc::new(Self { fence, ..Self::plain(scheduler, authorization) })
    }

    fn plain(scheduler: &Arc<Scheduler>, authorization: Authorization) -> Self {
        Self {
            scheduler: Arc::clone(scheduler),
            authorization,
            fence: None,
            is_backfill: false,
            leaves_headroom: false,
            is_current: false,
            keeps_rights: false,
            web_sessions: OnceLock::new(),
            writes: WriteCounts::default(),
            is_read_request: false.into(),
            position: OnceLock::new(),
            event_buffers: Mutex::default(),
            parent: None,
        }
    }

    /// Returns a store whose transactions never wait for an index, nor for the release's admission. With
    /// `leaves_headroom`, they leave a part of each quota to other writes.
    pub fn for_backfills(scheduler: &Arc<Scheduler>, leaves_headroom: bool) -> Store {
        let authorization = Authorization::application("(backfill)");
        let plain = Self::plain(scheduler, authorization);
        Store::new(Arc::new(Self { is_backfill: true, leaves_headroom, is_current: true, ..plain }))
    }

    /// Returns a store for another principal, whose writes count as writes of this one.
    pub fn acting_as(self: &Arc<Self>, authorization: Authorization) -> Store {
        let parent = Some(Arc::clone(self));
        Store::new(Arc::new(Self { parent, ..Self::plain(&self.scheduler, authorization) }))
    }

    /// Returns a copy, whose writes count as those of the same request.
    fn copy(&self) -> Self {
        let this =
            |handler: &Arc<Self>| std::ptr::eq(&**handler, self).then(|| Arc::clone(handler));
        Self {
            fence: self.fence.clone(),
            is_backfill: self.is_backfill,
            leaves_headroom: self.leaves_headroom,
            is_current: self.is_current,
            keeps_rights: self.keeps_rights,
            web_sessions: self.web_sessions.clone(),
            parent: self.parent.clone().or_else(|| with_handler(this)?),
            ..Self::plain(&self.scheduler, self.authorization.clone())
        }
    }

    /// Like [`LocalStore::copy`], but it finds the request also outside its handler.
    fn child(self: &Arc<Self>) -> Self {
        Self { parent: Some(Arc::clone(self.parent.as_ref().unwrap_or(self))), ..self.copy() }
    }

    pub(super) fn with_authorization(&self, authorization: Authorization) -> Arc<Self> {
        Arc::new(Self { authorization, ..self.copy() })
    }

    pub(super) fn with_current_reads(self: Arc<Self>) -> Arc<Self> {
        Arc::new(Self { is_current: true, ..self.child() })
    }

    pub(super) fn with_application_rights(self: Arc<Self>) -> Arc<Self> {
        let mut store = Self { keeps_rights: true, ..self.child() };
        if !store.authorization.is_application() {
            store.authorization = Authorization::application(APPLICATION_PRINCIPAL);
        }
        Arc::new(store)
    }

    /// Returns a copy that keeps the client and the web sessions of the calling request in any task,
    /// unless this store already does.
    pub(super) fn bind_to_request(&self) -> Option<Arc<Self>> {
        let client = self.calling_client();
        let sessions = self.unknown_web_sessions();
        if client.is_none() && sessions.is_none() {
            return None;
        }
        let mut store = self.copy();
        if let Some(client) = client {
            store.authorization = client;
        }
        if let Some(sessions) = sessions {
            store.web_sessions = sessions.into();
        }
        Some(Arc::new(store))
    }

    pub(super) fn is_in_handler() -> bool {
        with_handler(|_| ()).is_some()
    }

    pub(super) fn is_in_read_request() -> bool {
        with_handler(|handler| handler.is_read_request.load(Ordering::Relaxed)).unwrap_or(false)
    }

    pub(super) fn web_sessions_of_handler() -> Option<Arc<WebSessions>> {
        with_handler(|handler| Arc::clone(handler.web_sessions.get_or_init(Arc::default)))
    }

    /// Returns the web sessions of the calling request, unless this store already leads to them.
    fn unknown_web_sessions(&self) -> Option<Arc<WebSessions>> {
        if !self.scheduler.has_web_sessions.load(Ordering::Relaxed) {
            return None;
        }
        let request = self.parent.as_deref().unwrap_or(self);
        if with_handler(|handler| std::ptr::eq(&**handler, request))? {
            return None;
        }
        let sessions = Self::web_sessions_of_handler()?;
        self.web_sessions.get().is_none_or(|own| !Arc::ptr_eq(own, &sessions)).then_some(sessions)
    }

    /// Returns the web sessions under which a stream of this store begins.
    pub(super) fn web_session_guard(&self) -> Option<Arc<dyn StreamGuard>> {
        let own = || self.web_sessions.get().or_else(|| self.parent.as_ref()?.web_sessions.get());
        let of_handler = match self.scheduler.has_web_sessions.load(Ordering::Relaxed) {
            true => Self::web_sessions_of_handler(),
            false => None,
        };
        Some(of_handler.or_else(|| own().cloned())?)
    }

    /// Returns whether the streams of this store's request may depend on web sessions.
    pub fn has_web_sessions(&self) -> bool {
        self.web_sessions.get().is_some()
    }

    /// Returns the position of this request. The first call gives it the revision that its client
    /// has `claimed`.
    pub fn track_position(&self, claimed: u64) -> &Arc<Position> {
        self.position.get_or_init(|| Arc::new(Position::new(claimed)))
    }

    /// Returns whether [`LocalStore::track_position`] has been called.
    pub fn has_position(&self) -> bool {
        self.position.get().is_some()
    }

    /// Advances the position past every write that this node has sent. A handler may have left its
    /// write to another task, whose store knows nothing of the request.
    pub fn include_writes_of_node(&self) {
        let revision = self.scheduler.written_revision();
        if let Some(position) = self.position.get().filter(|it| revision > it.required()) {
            position.record_write(revision);
        }
    }

    fn own_position(&self) -> Option<&Arc<Position>> {
        self.parent.as_deref().unwrap_or(self).position.get()
    }

    /// Returns the position of this store's request or, for a store of the application, that of the
    /// handler which calls it.
    pub(super) fn position(&self) -> Option<Arc<Position>> {
        // The handler may run on a node of another cluster in this process.
        let of_handler = |handler: &Arc<Self>| {
            handler
                .position
                .get()
                .filter(|_| Arc::ptr_eq(&handler.scheduler, &self.scheduler))
                .cloned()
        };
        self.own_position().cloned().or_else(|| with_handler(of_handler)?)
    }

    pub(super) fn reads_locally(&self) -> bool {
        !self.is_current && self.own_position().is_some_and(|position| position.reads_locally())
    }

    /// Advances the position of the request, if it has one.
    pub fn record_read(&self, revision: u64) {
        if let Some(position) = self.position() {
            position.record_read(revision);
        }
    }

    /// Admits a watch or a live query.
    pub(super) fn admit_stream(caller: &Caller) -> Result<StreamPermit, Problem> {
        let streams = &caller.node.streams;
        let principal = caller.principal_name();
        let record = |handler: &Arc<Self>| {
            *handler.event_buffers.lock() = Some(streams.event_buffers(principal))
        };
        let is_in_handler = with_handler(record).is_some();
        if principal == Some(APPLICATION_PRINCIPAL) && !is_in_handler {
            return streams.acquire_own(principal);
        }
        streams.acquire_on(Listener::Application, principal)
    }

    /// Returns the memory for the events of the stream that the calling handler has last opened.
    pub fn event_buffers_of_handler() -> Option<EventBuffers> {
        with_handler(|handler| handler.event_buffers.lock().clone())?
    }

    pub(super) fn check_fence(&self, view: &State) -> Result<(), Problem> {
        match &self.fence {
            Some(fence) if view.holds_lock(&fence.lock, fence.token) != Some(true) => {
                Err(Problem::new(Code::LockLost, "this instance of the job has lost its lock"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the typed interface to this backend.
    pub fn store(self: Arc<Self>) -> Store {
        Store::new(self)
    }

    /// Runs `handler`, and counts its writes through any other local store as writes of this one.
    pub fn scope<F: Future>(self: Arc<Self>, handler: F) -> impl Future<Output = F::Output> {
        HANDLER_STORE.scope(HandlerStore(self), handler)
    }

    /// Like [`LocalStore::scope`], for `code` that does not wait.
    pub(super) fn sync_scope<T>(self: Arc<Self>, code: impl FnOnce() -> T) -> T {
        HANDLER_STORE.sync_scope(HandlerStore(self), code)
    }

    /// Returns whether any write through this store may have been applied.
    pub fn has_written(&self) -> bool {
        self.writes.once.load(Ordering::Relaxed) > 0 || !self.is_repeatable()
    }

    /// Returns whether a repetition of the request would apply none of these writes again.
    pub fn is_repeatable(&self) -> bool {
        self.writes.other.load(Ordering::Relaxed) == 0
    }

    /// Runs `write` once the release is admitted, and counts it for [`LocalStore::has_written`] unless it
    /// has had no effect.
    pub(super) async fn count_write(
        &self,
        kind: WriteKind,
        write: impl Future<Output = Result<Written, Problem>>,
    ) -> Result<Written, Problem> {
        let unadmitted = self.scheduler.node.upgrade().filter(|it| !it.hosted.health.is_admitted());
        if let Some(node) = unadmitted.filter(|_| !self.is_backfill) {
            Box::pin(setup::wait_for_admission(&node)).await?;
        }
        let handler = with_handler(Arc::clone);
        let counts = &handler.as_deref().or(self.parent.as_deref()).unwrap_or(self).writes;
        let count = if kind == WriteKind::ExactlyOnce { &counts.once } else { &counts.other };
        let writes = usize::from(kind != WriteKind::Validation);
        // Counted first, because the handler may drop this future, or fail while it is pending.
        count.fetch_add(writes, Ordering::Relaxed);
        let result = write.await;
        let has_no_effect = match &result {
            Ok(written) => written.is_conflict,
            Err(problem) => problem.outcome() == Outcome::NotApplied,
        };
        if has_no_effect {
            count.fetch_sub(writes, Ordering::Relaxed);
        }
        result
    }

    /// Returns whether `store` acts as the application, on the same node as `own`.
    pub fn is_application_store_beside(own: &Store, store: &Store) -> bool {
        fn local(store: &Store) -> Option<&LocalStore> {
            let backend: &dyn Any = &**store.backend().ok()?;
            backend.downcast_ref()
        }
        local(own).zip(local(store)).is_some_and(|(own, store)| {
            Arc::ptr_eq(&own.scheduler, &store.scheduler) && store.authorization.is_application()
        })
    }

    /// Returns the client of one call.
    pub async fn caller(&self) -> Result<Caller, Problem> {
        let node = &self.scheduler.node;
        let caller = Caller::upgrade(node, &self.authorization)?;
        if caller.node.store.get().is_some() {
            return Ok(caller);
        }
        // The wait must not keep the node alive.
        drop(caller);
        Box::pin(setup::wait_for_store(node)).await;
        Caller::upgrade(node, &self.authorization)
    }
}
