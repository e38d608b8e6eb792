//! The backend of an application's [`Store`]: calls of the request layer, without HTTP.

mod attempt;
pub(crate) mod chain;
mod commit;
pub mod contention;
mod convert;
mod effect;
mod once;
mod read;
mod watch;
mod write;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearth_raft::Fence;
use hearth_store::backend::{
    Attempt, Backend, Changes, Page, PageRequest, Progress, Write, Written,
};
use hearth_store::{Entry, Result, Store};

use crate::request::access::authorization::Authorization;
use crate::request::caller::Caller;
use crate::request::health::wait_until_ready;
use crate::request::local_store::attempt::LocalAttempt;
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};

const SETUP_RETRY_DELAY: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// The store of the request that this task handles.
    static HANDLER_STORE: Arc<LocalStore>;
}

/// The store of one node, as one principal.
pub struct LocalStore {
    /// Weak, so that a store that outlives its node does not keep the data directory locked.
    node: Weak<NodeState>,
    authorization: Authorization,
    /// The lock that every write and transaction requires.
    fence: Option<Fence>,
    writes: WriteCounts,
    /// The store that counts the writes of this one.
    parent: Option<Arc<Self>>,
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
        node: &Arc<NodeState>,
        authorization: Authorization,
        fence: Option<Fence>,
    ) -> Arc<Self> {
        let node = Arc::downgrade(node);
        Arc::new(Self { node, authorization, fence, writes: <_>::default(), parent: None })
    }

    /// Returns a store for another principal, whose writes count as writes of this one.
    pub fn acting_as(self: &Arc<Self>, authorization: Authorization) -> Store {
        let (node, parent) = (self.node.clone(), Some(Arc::clone(self)));
        Arc::new(Self { node, authorization, fence: None, writes: <_>::default(), parent }).store()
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

    async fn caller(&self) -> Result<Caller, Problem> {
        let caller = new_caller(&self.node, &self.authorization)?;
        if is_setting_up(&caller.node) && caller.node.store.get().is_none() {
            drop(caller);
            Box::pin(wait_until_ready(&self.node, &["disk"])).await;
            return new_caller(&self.node, &self.authorization);
        }
        Ok(caller)
    }
}

impl Backend for LocalStore {
    fn get(&self, key: String, is_local: bool) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>> {
        Box::pin(async move { Ok(self.get(key, is_local).await?) })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        Box::pin(async move { Ok(self.list(request).await?) })
    }

    fn write(&self, write: Write) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async move { Ok(self.write(write).await?) })
    }

    fn watch(&self, prefix: String, after: Option<u64>) -> BoxFuture<'_, Result<Changes>> {
        Box::pin(async move { Ok(self.watch(prefix, after).await?) })
    }

    fn begin(self: Arc<Self>, progress: Progress) -> BoxFuture<'static, Result<Box<dyn Attempt>>> {
        Box::pin(async move {
            Ok(Box::new(LocalAttempt::begin(self, progress).await?) as Box<dyn Attempt>)
        })
    }
}

fn new_caller(node: &Weak<NodeState>, authorization: &Authorization) -> Result<Caller, Problem> {
    Ok(Caller::new(node.upgrade().ok_or_else(stopped)?, authorization.clone()))
}

/// Returns whether calls must outlast an outage. An error would end the application's setup and so
/// the node, whose vote the others need.
fn is_setting_up(node: &NodeState) -> bool {
    node.is_setting_up.load(Ordering::Relaxed) && !node.is_stopping() && !node.store.is_compute_only
}

/// During the setup, waits until the declared indexes are ready, as after an upgrade or a drop.
async fn wait_for_indexes(node: &NodeState) {
    let must_wait = || {
        is_setting_up(node)
            && node.store.get().is_some_and(|it| node.indexes.is_pending(&it.unchecked_view()))
    };
    if must_wait() {
        tracing::warn!(
            "the setup waits for its indexes. See hearth index list. During an upgrade, upgrade \
             every member, then run hearth cluster upgrade --commit"
        );
    }
    while must_wait() {
        Box::pin(tokio::time::sleep(SETUP_RETRY_DELAY)).await;
    }
}

/// Returns true, after a delay, if a call of the setup has failed for lack of a leader.
async fn should_retry(node: &NodeState, problem: &Problem) -> bool {
    let is_outage = matches!(problem.code(), Code::NoLeader | Code::OutcomeUnknown);
    let should_retry = is_outage && problem.is_retryable() && is_setting_up(node);
    if should_retry {
        Box::pin(tokio::time::sleep(SETUP_RETRY_DELAY)).await;
    }
    should_retry
}

fn stopped() -> Problem {
    Problem::new(Code::NoLeader, "this node is stopping or has stopped. Use another node")
}
