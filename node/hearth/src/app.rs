//! The builder of an application, and the handle to the node that runs it.

use std::any::Any;
use std::ffi::OsString;
use std::io;
use std::process::ExitCode;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::{BoxError, Router};
use futures_util::FutureExt;
use hearth_http::application::Access;
use hearth_http::endpoint::Endpoint;
use hearth_http::router::ApplicationRoutes;
use hearth_node::request::app::App as NodeState;
use hearth_node::request::health::unready_reason;
use hearth_node::request::local_store::LocalStore;
use hearth_raft::Action;
use hearth_store::{Code, Error, Store};
use prometheus::Registry;

use crate::config::program::Program;
use crate::dev::DevCluster;
use crate::embedded::Node;
use crate::settings::Settings;
use crate::singleton::Singleton;

/// The role that a client needs for a route.
///
/// Roles apply once a cluster has tokens, client certificates or users. Until then, as under `dev`,
/// every client has every role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Anyone may use the route. Hearth ignores the `Authorization` header and the origin of the
    /// request. The handler's [`Store`] acts as the application, which may read and write every
    /// key.
    Public,
    /// `read`, `write` or `admin`. For this role and the following, the handler's [`Store`] acts as
    /// the client, within its key prefixes, and pages on other sites cannot submit forms or open
    /// WebSockets unless `http.cors_origins` lists them.
    Read,
    /// `write` or `admin`. Pages on other sites cannot send any request, even a `GET`.
    Write,
    /// `admin`. If `http.admin_listen` is set, only that address serves these routes.
    Admin,
}

type Setup = Box<dyn FnOnce(App, Box<dyn Any + Send>, Context) -> Result<App, BoxError> + Send>;

/// The routes and jobs that run on every node.
#[must_use = "an application does nothing until it is started"]
pub struct App {
    pub(crate) program: Program,
    pub(crate) routes: ApplicationRoutes,
    pub(crate) singletons: Vec<Singleton>,
    pub(crate) setup: Option<Setup>,
    pub(crate) openapi: Option<&'static str>,
    pub(crate) dev: fn(&mut DevCluster) -> io::Result<()>,
}

impl App {
    /// Creates an application. `name` and `version` appear in its help and its log.
    pub fn new(name: &'static str, version: &'static str) -> Self {
        Self {
            program: Program::new::<()>(name, version),
            routes: ApplicationRoutes::default(),
            singletons: Vec::new(),
            setup: None,
            openapi: None,
            dev: |_| Ok(()),
        }
    }

    /// Adds routes whose handlers may take a [`Store`].
    ///
    /// The router may have state, layers and a fallback. Handlers can extract
    /// `ConnectInfo<SocketAddr>`, which honours `http.proxies`. As in axum, a handler is dropped if
    /// its client disconnects, so use a [`Txn`](crate::Txn) for writes that belong together. The
    /// node's limits on connections, headers and the time to send a body apply.
    ///
    /// A load balancer may send a `GET` twice, and any request that got a 503. A 503 from a handler
    /// that has written therefore becomes a 504. When the node stops, a watch ends its stream, any
    /// other streamed response has until `shutdown_timeout`, and WebSockets are cut.
    ///
    /// A node does not start if two routes conflict. Hearth's own are `/livez`, `/readyz`,
    /// `/leader`,
    /// `/metrics`, `/docs`, `/openapi.json`, `/console/…`, and those below `/v1/` in
    /// `/openapi.json`.
    pub fn routes(self, role: Role, router: Router) -> Self {
        let action = match role {
            Role::Public => Action::Public,
            Role::Read => Action::Read,
            Role::Write => Action::Write,
            Role::Admin => Action::Administer,
        };
        self.add(Access { action, uses_store: true }, router)
    }

    /// Adds routes that do not use the store. They work without a quorum, and on nodes that run with
    /// `--compute-only`, which have no data and are not members.
    ///
    /// During an outage, roles follow the last access policy that the node knows. Unlike with
    /// [`App::routes`], a handler keeps running if its HTTP/1 client disconnects.
    pub fn compute(self, role: Role, router: Router) -> Self {
        let action = match role {
            Role::Public => Action::Public,
            Role::Read => Action::Compute,
            Role::Write => Action::RunProgram,
            Role::Admin => Action::Administer,
        };
        self.add(Access { action, uses_store: false }, router)
    }

    fn add(mut self, access: Access, router: Router) -> Self {
        self.routes.routers.push((access, router));
        self
    }

    /// Adds a job that runs on one node at a time, typically as an endless loop.
    ///
    /// **Only one instance can commit.** The job holds the lock `APPLICATION/NAME`, and every write
    /// through its [`Store`] requires that lock. A node that is paused or cut off loses the lock
    /// after five seconds with a leader, and another starts the job. The old instance is dropped as
    /// soon as it can be, and until then its writes fail with [`Code::LockLost`]. Its other
    /// effects, such as sending mail, are not prevented. A new instance sees every write of the
    /// earlier ones, so keep the job's progress in the store.
    ///
    /// After an error or a panic, the job starts again on some node, with a delay of up to 30
    /// seconds. An election can fail a call of the store, so expect that occasionally. After it
    /// returns `Ok`, it starts again only when another node takes over.
    pub fn singleton<F>(
        mut self,
        name: &'static str,
        job: impl Fn(Store) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let start = move |store| job(store).boxed();
        let lock = format!("{}/{name}", self.program.name);
        self.singletons.push(Singleton { lock, start: Arc::new(start) });
        self
    }

    /// Sets a function that runs when a node starts, before it serves requests. Use it for routes
    /// whose state depends on [settings](crate::settings), to register metrics, and to spawn tasks
    /// that run on every node. Without settings, `S` is `()`.
    ///
    /// `setup` runs on the application's Tokio runtime. An error stops the node. An application has
    /// one such function, so a second call replaces it.
    pub fn setup<S: Settings>(
        mut self,
        setup: impl FnOnce(Self, S, Context) -> Result<Self, BoxError> + Send + 'static,
    ) -> Self {
        self.program = Program::new::<S>(self.program.name, self.program.version);
        self.setup = Some(Box::new(|app, settings, context| {
            let settings = settings.downcast().map_err(|_| "the settings have another type")?;
            setup(app, *settings, context)
        }));
        self
    }

    /// Adds the `tags`, `paths` and `components` of an OpenAPI 3.1 document in JSON to the one that
    /// `/openapi.json` serves and `/docs` shows.
    pub fn openapi(self, json: &'static str) -> Self {
        Self { openapi: Some(json), ..self }
    }

    /// Sets a function that the subcommand `dev` calls before it starts the nodes.
    pub fn dev(self, prepare: fn(&mut DevCluster) -> io::Result<()>) -> Self {
        Self { dev: prepare, ..self }
    }

    /// Runs the program, as its command line says: one node, `dev`, `restore` and so on. Return the
    /// result from a plain `fn main`, without `#[tokio::main]`.
    ///
    /// This takes over the process. It installs the `tracing` subscriber and signal handlers, raises
    /// the limit of open files, and sets the umask to 077. As PID 1, it reaps orphaned processes.
    pub fn main(self) -> ExitCode {
        crate::process::main(self)
    }

    /// Starts a node within a program that has its own `main`, and returns once it listens.
    ///
    /// `flags` are those of [`App::main`], such as `["--data-dir", "data"]`. Environment variables
    /// are not read. The node has its own threads, and changes nothing else in the process. It logs
    /// to your `tracing` subscriber, so the `log` settings have no effect.
    ///
    /// # Errors
    /// Fails if a flag is invalid, an address is in use, `setup` fails, or two routes conflict.
    pub async fn start(
        self,
        flags: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Node, BoxError> {
        Node::start(self, flags.into_iter().map(Into::into).collect()).await
    }

    /// Adds endpoints that use the request layer directly. `hearthd` needs this for the age lists,
    /// which are not keys.
    #[doc(hidden)]
    pub fn endpoints(mut self, endpoints: fn() -> Vec<Endpoint>) -> Self {
        self.routes.endpoints = Some(endpoints);
        self
    }

    /// Returns the sections of the configuration file with their keys, for the reference.
    #[doc(hidden)]
    pub fn sections(&self) -> Vec<(&'static str, Vec<(String, clap::Arg)>)> {
        self.program.sections()
    }
}

/// The node that an application runs on. Cloning it is cheap.
#[derive(Clone)]
pub struct Context {
    state: Weak<NodeState>,
    store: Store,
    registry: Registry,
}

impl Context {
    pub(crate) fn new(state: &Arc<NodeState>) -> Self {
        Self {
            state: Arc::downgrade(state),
            store: LocalStore::new(state, state.application.clone(), None).store(),
            registry: state.registry.clone(),
        }
    }

    /// Returns a store that acts as the application. Its calls fail until the node is
    /// [ready](Context::ready).
    pub fn store(&self) -> Store {
        self.store.clone()
    }

    /// Returns the registry that `/metrics` serves.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Waits until `/readyz` succeeds: the node has joined its cluster, knows a leader, and has
    /// caught up.
    ///
    /// # Errors
    /// Fails if the node stops first.
    pub async fn ready(&self) -> Result<(), Error> {
        let mut delay = Duration::from_millis(5);
        while let Some(state) = self.state.upgrade().filter(|state| !state.is_stopping()) {
            if unready_reason(&state, &[]).await.is_none() {
                return Ok(());
            }
            drop(state);
            tokio::time::sleep(delay).await;
            delay = (delay + delay / 16).min(Duration::from_secs(1));
        }
        Err(Error::new(Code::NoLeader, "the node stopped before it was ready"))
    }

    /// Returns whether the cluster is applying writes, so that work that keeps the CPUs busy can
    /// yield to them. It notices a write only when it is called, so call it often.
    pub fn is_writing(&self) -> bool {
        NodeState::is_writing(&self.state)
    }

    pub(crate) fn state(&self) -> Option<Arc<NodeState>> {
        self.state.upgrade()
    }
}
