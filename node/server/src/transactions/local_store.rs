//! The backend of an application's [`Store`]: calls of the request layer, without HTTP.

use std::any::Any;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use hearthdb_state::command::context::Fence;
use hearthdb_state::command::principal::APPLICATION_PRINCIPAL;
use hearthdb_state::state::contents::State;
use hearthdb_store::Store;
use hearthdb_store::backend::Written;
use parking_lot::Mutex;

use crate::request::access::authorization::Authorization;
use crate::request::caller::Caller;
use crate::request::problem::{Code, Outcome, Problem};
use crate::request::streams::{EventBuffers, Listener, StreamPermit};
use crate::transactions::position::Position;
use crate::transactions::scheduler::Scheduler;
use crate::transactions::setup;

tokio::task_local! {
    /// The store of the request that this task handles.
    static HANDLER_STORE: Arc<LocalStore>;
}

/// The store of one node, as one principal.
pub struct LocalStore {
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) authorization: Authorization,
    /// The lock that every write and transaction requires.
    pub(super) fence: Option<Fence>,
    /// See [`LocalStore::for_backfills`].
    pub(super) is_backfill: bool,
    /// Whether every read and attempt asks the leader first.
    pub(super) is_current: bool,
    writes: WriteCounts,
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
            is_current: false,
            writes: WriteCounts::default(),
            position: OnceLock::new(),
            event_buffers: Mutex::default(),
            parent: None,
        }
    }

    /// Returns a store whose transactions never wait for an index.
    pub fn for_backfills(scheduler: &Arc<Scheduler>) -> Store {
        let authorization = Authorization::application("(backfill)");
        let plain = Self::plain(scheduler, authorization);
        Store::new(Arc::new(Self { is_backfill: true, is_current: true, ..plain }))
    }

    /// Returns a store for another principal, whose writes count as writes of this one.
    pub fn acting_as(self: &Arc<Self>, authorization: Authorization) -> Store {
        let parent = Some(Arc::clone(self));
        Store::new(Arc::new(Self { parent, ..Self::plain(&self.scheduler, authorization) }))
    }

    pub(super) fn with_current_reads(self: Arc<Self>) -> Arc<Self> {
        Arc::new(Self {
            fence: self.fence.clone(),
            is_backfill: self.is_backfill,
            is_current: true,
            parent: Some(Arc::clone(self.parent.as_ref().unwrap_or(&self))),
            ..Self::plain(&self.scheduler, self.authorization.clone())
        })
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
        self.own_position().cloned().or_else(|| HANDLER_STORE.try_with(of_handler).ok()?)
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
        let is_in_handler = HANDLER_STORE.try_with(record).is_ok();
        if principal == Some(APPLICATION_PRINCIPAL) && !is_in_handler {
            return streams.acquire_own(principal);
        }
        streams.acquire_on(Listener::Application, principal)
    }

    /// Returns the memory for the events of the stream that the calling handler has last opened.
    pub fn event_buffers_of_handler() -> Option<EventBuffers> {
        HANDLER_STORE.try_with(|handler| handler.event_buffers.lock().clone()).ok()?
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
        HANDLER_STORE.scope(self, handler)
    }

    /// Returns whether any write through this store may have been applied.
    pub fn has_written(&self) -> bool {
        self.writes.once.load(Ordering::Relaxed) > 0 || !self.is_repeatable()
    }

    /// Returns whether a repetition of the request would apply none of these writes again.
    pub fn is_repeatable(&self) -> bool {
        self.writes.other.load(Ordering::Relaxed) == 0
    }

    /// Runs `write`, and counts it for [`LocalStore::has_written`] unless it has had no effect.
    pub(super) async fn count_write(
        &self,
        kind: WriteKind,
        write: impl Future<Output = Result<Written, Problem>>,
    ) -> Result<Written, Problem> {
        let handler = HANDLER_STORE.try_with(Arc::clone).ok();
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
