//! The handle that an application has to its node.

use std::fmt;
use std::sync::{Arc, Weak};

use hearthdb_server::request::health::wait_until_ready;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_server::transactions::scheduler::Scheduler;
use hearthdb_store::{Code, Error, Store};
use prometheus::Registry;

/// The node that an application runs on. Cloning it is cheap.
///
/// ```
/// use hearth::{App, Context, Key, prometheus::IntGauge};
///
/// async fn setup(app: App, (): (), node: Context) -> Result<App, hearth::BoxError> {
///     let starts = IntGauge::new("shop_starts", "Number of starts of all nodes.")?;
///     starts.set(node.store().add(Key::new("starts"), 1).await?);
///     node.registry().register(Box::new(starts))?;
///     Ok(app)
/// }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// # hearth::testing::Cluster::start(1, || App::new("shop", "0").setup(setup)).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Context {
    pub(crate) state: Weak<NodeState>,
    pub(crate) scheduler: Arc<Scheduler>,
    store: Store,
    registry: Registry,
}

impl Context {
    /// Creates the only context of a node, on the runtime of consensus.
    pub(crate) fn new(state: &Arc<NodeState>) -> prometheus::Result<Self> {
        let scheduler = Scheduler::new(state)?;
        Ok(Self {
            state: Arc::downgrade(state),
            store: LocalStore::new(&scheduler, state.application.clone(), None).store(),
            scheduler,
            registry: state.registry.clone(),
        })
    }

    /// Returns a store that acts as the application, and so can read and write every key. Behind a
    /// [`Role`](crate::Role), it acts as the client instead.
    pub fn store(&self) -> Store {
        self.store.clone()
    }

    /// Returns the registry that `/metrics` serves.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Waits until the node has joined its cluster, knows a leader, and has caught up.
    ///
    /// # Errors
    /// Fails if the node stops first.
    pub async fn ready(&self) -> Result<(), Error> {
        if wait_until_ready(&self.state, &[]).await {
            return Ok(());
        }
        Err(Error::new(Code::NoLeader, "the node stopped before it was ready"))
    }

    pub(crate) fn state(&self) -> Option<Arc<NodeState>> {
        self.state.upgrade()
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}
