//! Gives every store the rights of the client behind a `Role`, wherever the handler got it from.
//!
//! | A store is called | It acts as |
//! |---|---|
//! | in a [`Scope::Client`]: by the handler, or by the body of its response | that client |
//! | elsewhere, if it was extracted or cloned in such a scope | the client of that scope |
//! | in a task that was spawned from such a scope | nobody: the call fails |
//! | anywhere else, or after `Store::as_application` | the application |
//!
//! A task inherits no task-local variable, but it does inherit the current runtime. A scope therefore
//! enters the `RoleRuntime`, on which only the descendants of such handlers run.

use std::future::pending;
use std::sync::{Arc, mpsc};

use tokio::runtime::Handle;
use tokio::sync::{OnceCell, oneshot};

use crate::request::access::authorization::Authorization;
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};
use crate::runtime;
use crate::transactions::local_store::LocalStore;

tokio::task_local! {
    /// The client that the innermost `Role` has admitted.
    static CLIENT: Arc<Authorization>;
}

/// The request that some code belongs to.
#[derive(Clone)]
pub enum Scope {
    /// A request behind a `Role`.
    Client {
        /// The rights of its client.
        authorization: Arc<Authorization>,
        /// The runtime for the tasks that it spawns.
        runtime: Handle,
    },
    /// The request with this store, after its handler has returned.
    Response(Arc<LocalStore>),
}

impl Scope {
    /// Runs `code` as a part of the request.
    pub fn enter<T>(&self, code: impl FnOnce() -> T) -> T {
        match self {
            Self::Client { authorization, runtime } => {
                let _runtime = runtime.enter();
                CLIENT.sync_scope(Arc::clone(authorization), code)
            }
            Self::Response(store) => Arc::clone(store).sync_scope(code),
        }
    }
}

/// The runtime of the tasks that handlers behind a `Role` spawn. It starts with the first such request,
/// and ends with the application's runtime.
#[derive(Default)]
pub(super) struct RoleRuntime(OnceCell<Handle>);

impl RoleRuntime {
    async fn start(application: &Handle) -> anyhow::Result<Handle> {
        let (started, handle) = oneshot::channel();
        let (alive, stopped) = mpsc::channel::<()>();
        application.spawn(async move {
            let _alive = alive;
            pending::<()>().await;
        });
        // The shutdown of the application's runtime drops the task above, and waits for this one.
        application.spawn_blocking(move || match runtime::new("role") {
            // Nothing is sent, so this waits until the sender is dropped.
            Ok(runtime) => _ = started.send(Ok(runtime.handle().clone())).map(|()| stopped.recv()),
            Err(error) => drop(started.send(Err(error))),
        });
        Ok(handle.await??)
    }

    fn is_current(&self) -> bool {
        let is_current = |own: &Handle| Handle::try_current().is_ok_and(|it| it.id() == own.id());
        self.0.get().is_some_and(is_current)
    }
}

impl LocalStore {
    /// Returns the scope of a request that a `Role` has admitted.
    ///
    /// # Errors
    /// Fails if the threads of the runtime cannot be created.
    pub async fn client_scope(
        &self,
        node: &NodeState,
        authorization: Authorization,
    ) -> anyhow::Result<Scope> {
        let start = || RoleRuntime::start(&node.hosted.runtime);
        let runtime = self.scheduler.role_runtime.0.get_or_try_init(start).await?.clone();
        Ok(Scope::Client { authorization: Arc::new(authorization), runtime })
    }

    /// Returns the client whose request calls this store, if the store has other rights and must give
    /// them up.
    pub(super) fn calling_client(&self) -> Option<Authorization> {
        let other = |client: &Arc<Authorization>| {
            let is_other = !self.keeps_rights && !self.authorization.is_same(client);
            is_other.then(|| Authorization::clone(client))
        };
        CLIENT.try_with(other).ok()?
    }

    /// Returns the store that must serve a call instead of this one, if any.
    ///
    /// # Errors
    /// Fails if the calling task works for a client, but the store does not know which.
    pub fn substitute(&self) -> Result<Option<Arc<Self>>, Problem> {
        if let Some(authorization) = self.calling_client() {
            return Ok(Some(self.with_authorization(authorization)));
        }
        if self.authorization.is_application()
            && !self.keeps_rights
            && !Self::is_in_handler()
            && self.scheduler.role_runtime.is_current()
        {
            let detail = "a task that was spawned behind a Role used a Store that does not know the \
                client. Clone or extract the Store in the handler, and move that into the task. For the \
                application's rights, call Store::as_application";
            return Err(Problem::new(Code::Internal, detail));
        }
        Ok(None)
    }
}
