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
//! enters the [`RoleRuntime`](crate::runtime::RoleRuntime), on which only the descendants of such handlers run.

use std::sync::Arc;

use tokio::runtime::Handle;

use crate::request::access::authorization::Authorization;
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};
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
    /// Returns the scope of a request that a `Role` has admitted.
    ///
    /// # Errors
    /// Fails if the threads of the runtime cannot be created.
    pub async fn of_client(node: &NodeState, authorization: Authorization) -> anyhow::Result<Self> {
        let runtime = node.hosted.role_runtime.get_or_start(&node.hosted.runtime).await?.clone();
        Ok(Self::Client { authorization: Arc::new(authorization), runtime })
    }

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

impl LocalStore {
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
            && self.scheduler.node.upgrade().is_some_and(|it| it.hosted.role_runtime.is_current())
        {
            let detail = "a task that was spawned behind a Role used a Store that does not know the \
                client. Clone or extract the Store in the handler, and move that into the task. For the \
                application's rights, call Store::as_application";
            return Err(Problem::new(Code::Internal, detail));
        }
        Ok(None)
    }
}
