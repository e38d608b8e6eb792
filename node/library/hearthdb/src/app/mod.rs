//! The builder of an application.

mod jobs;
mod tables;

use std::any::Any;
use std::convert::Infallible;
use std::{fmt, io};

use axum::extract::Request;
use axum::response::IntoResponse;
use axum::{BoxError, Router};
use futures_util::future::BoxFuture;
use hearthdb_http::endpoint::Endpoint;
use hearthdb_store::Store;
use tower::Service;

use crate::config::program::{ApplicationSettings, Program};
use crate::context::Context;
use crate::dev::DevCluster;
use crate::jobs::JobDeclarations;
use crate::schema::Schema;
use crate::settings::Settings;

type Task<T> = BoxFuture<'static, Result<T, BoxError>>;
type Setup = Box<dyn FnOnce(App, ApplicationSettings, Context) -> Task<App> + Send>;
pub(crate) type ShutdownHook = Box<dyn FnOnce(Store) -> Task<()> + Send>;
type Endpoints = Box<dyn FnOnce(&dyn Any, Context) -> Result<Vec<Endpoint>, BoxError> + Send>;

pub(crate) const WRONG_SETTINGS: &str = "the settings have another type";

/// The router and the jobs that run on every node.
///
/// ```
/// use axum::{Router, routing::post};
/// use hearth::{App, Key, Store, testing::Cluster};
///
/// fn app() -> App {
///     let visit = async |store: Store| store.add(Key::new("visits"), 1).await.map(axum::Json);
///     App::new("visits", "1.0.0").serve(Router::new().route("/visit", post(visit)))
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// // A program calls `app().main()`, and a test starts a cluster.
/// let cluster = Cluster::start(3, app).await?;
/// println!("curl -X POST {}/visit", cluster.url(0));
/// # Ok(()) }
/// ```
#[must_use = "an application does nothing until it is started"]
pub struct App {
    pub(crate) program: Program,
    pub(crate) router: Option<Router>,
    pub(crate) jobs: JobDeclarations,
    pub(crate) schema: Schema,
    pub(crate) setup: Option<Setup>,
    pub(crate) shutdown_hooks: Vec<ShutdownHook>,
    pub(crate) endpoints: Option<Endpoints>,
    pub(crate) openapi: Option<&'static str>,
    pub(crate) dev: Option<fn(&mut DevCluster) -> io::Result<()>>,
}

impl App {
    /// Creates an application. `name` and `version` appear in its help, its log, its metrics and
    /// `hearth status`. A cluster records `name`, and refuses a node with another unless that has
    /// `--accept-application`.
    ///
    /// A release is its `version` together with its tables, indexes, searches and backfills. Once two later
    /// releases with other declarations have started, it is *stale*, and a node that starts with it runs
    /// only the store. Versions need not sort. See `docs/applications/changing-a-table.md`.
    ///
    /// ```
    /// let app = hearth::App::new(env!("CARGO_PKG_NAME"), env!("CARGO_PKG_VERSION"));
    /// ```
    pub fn new(name: &'static str, version: &'static str) -> Self {
        Self {
            program: Program::new(name, version),
            router: None,
            jobs: JobDeclarations::default(),
            schema: Schema::default(),
            setup: None,
            shutdown_hooks: Vec::new(),
            endpoints: None,
            openapi: None,
            dev: None,
        }
    }

    /// Serves a [`Router`], or a service that wraps one, as `axum::serve` does. It has every path
    /// on `app.listen`, which is 127.0.0.1:8000 by default. Hearth's own API is on `http_listen`.
    ///
    /// Routes are public unless they have a [`Role`](crate::Role). Handlers and layers can extract a
    /// [`Store`], a [`RequestId`](crate::RequestId), and `ConnectInfo<SocketAddr>`, which honours
    /// `http.proxies`. As in axum, a handler is dropped if its client disconnects, so use
    /// [`Store::transact`] for writes that belong together. `docs/applications/hosting.md` lists the
    /// differences from `axum::serve`.
    ///
    /// ```
    /// use axum::{Router, routing::get};
    /// use hearth::{App, Principal, Role};
    ///
    /// let whoami = async |client: Principal| client.name().unwrap_or("anyone").to_owned();
    /// let router = Router::new()
    ///     .route("/whoami", get(whoami).route_layer(Role::Read))
    ///     .route("/", get("hello"));
    /// let app = App::new("hello", "1.0.0").serve(router);
    /// ```
    ///
    /// # Panics
    /// If the application already has a router.
    #[track_caller]
    pub fn serve<S>(mut self, service: S) -> Self
    where
        S: Service<Request, Error = Infallible> + Clone + Send + Sync + 'static,
        S::Response: IntoResponse,
        S::Future: Send,
    {
        assert!(self.router.is_none(), "App::serve was called twice. Use Router::merge");
        // Only a router reveals its routes, for the metrics.
        let router = <dyn Any>::downcast_ref::<Router>(&service).cloned();
        self.router = Some(router.unwrap_or_else(|| Router::new().fallback_service(service)));
        self.program.has_router = true;
        self
    }

    /// Serves the router on `http_listen`, beside Hearth's API, console and metrics, and opens no
    /// `app.listen`. Use it only for a service on a private network.
    ///
    /// The router gets `/` and the paths that Hearth does not use, and the node does not start if a
    /// route matches one that it does. The `http` limits apply, such as `http.body_timeout`, and a
    /// handler that blocks its thread also delays the API and the probes.
    ///
    /// ```
    /// use axum::{Router, routing::get};
    ///
    /// let router = Router::new().route("/hello", get("hello"));
    /// let app = hearth::App::new("hello", "1.0.0").serve(router).single_address();
    /// ```
    pub fn single_address(mut self) -> Self {
        self.program.is_single_address = true;
        self
    }

    /// Sets a function that completes the application when a node starts. Use it for a router whose
    /// state depends on [settings](crate::settings) or on the store, to register metrics, and to
    /// spawn tasks that run on every node. Without settings, `S` is `()`.
    ///
    /// `setup` runs on the application's Tokio runtime, once the node knows that its release is not
    /// [stale](App::new), and while it votes and serves Hearth's API. Its calls of the store wait for a quorum, however long that takes. Until
    /// it returns, `/readyz` fails, `app.listen` refuses connections, and no job runs on this node.
    ///
    /// After an error or a panic, the node logs it and stays in that state, so that an operator can
    /// correct the data. A restart runs the setup again. A compute-only node, on which every call of the
    /// store fails, exits instead.
    ///
    /// The setup's store has the rights of the application. Behind a [`Role`](crate::Role), as in
    /// `State`, it has those of the client instead.
    ///
    /// ```
    /// use axum::{Router, routing::get};
    /// use hearth::{App, Key};
    ///
    /// const MOTTO: Key<String> = Key::new("motto");
    ///
    /// let app = App::new("motto", "1.0.0").setup(async |app, (), node| {
    ///     let motto = node.store().get(MOTTO).await?.map(|entry| entry.value);
    ///     Ok(app.serve(Router::new().route("/", get(motto.unwrap_or_default()))))
    /// });
    /// ```
    ///
    /// # Panics
    /// If the application already has a setup.
    #[track_caller]
    pub fn setup<S: Settings, F>(
        mut self,
        setup: impl FnOnce(Self, S, Context) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Self, BoxError>> + Send + 'static,
    {
        assert!(self.setup.is_none(), "App::setup was called twice. Combine the two functions");
        self.program = self.program.with_settings::<S>();
        self.program.has_router = true;
        self.setup = Some(Box::new(|app, settings, context| {
            Box::pin(async {
                setup(app, *settings.downcast().map_err(|_| WRONG_SETTINGS)?, context).await
            })
        }));
        self
    }

    /// Adds a function that the node awaits when it stops, after its requests and jobs have ended
    /// and before it closes the store. Use it to flush buffers, or to close WebSockets.
    ///
    /// The hooks run in order, and together have `shutdown_timeout`. An error is logged. A write
    /// needs a quorum, so it can fail if the other nodes are stopping too, or this one has not
    /// finished starting. No hook runs if the data directory cannot be opened, or the release is stale.
    ///
    /// ```
    /// use hearth::{App, Key};
    ///
    /// let app = App::new("stops", "1.0.0").on_shutdown(async |store| {
    ///     store.add(Key::new("stops"), 1).await?;
    ///     Ok(())
    /// });
    /// ```
    pub fn on_shutdown<F>(mut self, hook: impl FnOnce(Store) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.shutdown_hooks.push(Box::new(|store| Box::pin(async { hook(store).await })));
        self
    }

    /// Adds the `tags`, `paths` and `components` of an OpenAPI 3.1 document in JSON to the one that
    /// Hearth's `/openapi.json` serves and `/docs` shows. This suits [`App::single_address`].
    ///
    /// ```
    /// let document = r#"{"paths": {"/hello": {"get": {"summary": "Greet"}}}}"#;
    /// let app = hearth::App::new("hello", "1.0.0").openapi(document);
    /// ```
    ///
    /// # Panics
    /// If the application already has a document.
    #[track_caller]
    pub fn openapi(self, json: &'static str) -> Self {
        assert!(self.openapi.is_none(), "App::openapi was called twice. Merge the two documents");
        Self { openapi: Some(json), ..self }
    }

    /// Sets a function that the subcommand `dev` calls before it starts the nodes.
    ///
    /// ```
    /// let app = hearth::App::new("hello", "1.0.0").dev(|cluster| {
    ///     cluster.examples.push(format!("curl {}/hello", cluster.addresses[0]));
    ///     Ok(())
    /// });
    /// ```
    ///
    /// # Panics
    /// If the application already has such a function.
    #[track_caller]
    pub fn dev(self, prepare: fn(&mut DevCluster) -> io::Result<()>) -> Self {
        assert!(self.dev.is_none(), "App::dev was called twice. Combine the two functions");
        Self { dev: Some(prepare), ..self }
    }
}

impl App {
    /// Returns whether anything runs on the application's runtime, and so can block it.
    pub(crate) fn has_code(&self) -> bool {
        self.program.has_router
            || !self.jobs.singletons.is_empty()
            || !self.jobs.workers.is_empty()
            || !self.schema.is_empty()
    }
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Program { name, version, .. } = &self.program;
        f.debug_struct("App").field("name", name).field("version", version).finish_non_exhaustive()
    }
}
