//! The life cycle of the application within a node: its setup, its listener and its shutdown hooks.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use axum::{BoxError, Router};
use hearthdb_http::{application, router};
use hearthdb_monitoring::metrics::gauge;
use hearthdb_server::connections::listener::{self, ConnectionLimit};
use hearthdb_server::connections::{Server, Service, bind};
use hearthdb_server::limits::RequestLimits;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::security::Security;
use hearthdb_store::Store;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::app::{App, ShutdownHook};
use crate::config::options::NodeOptions;
use crate::config::program::ApplicationSettings;
use crate::context::Context;
use crate::error::{NodeError, NodeErrorKind};
use crate::jobs::Jobs;
use crate::schema::admit_without_tables;
use crate::schema::guard::{ReleaseGuard, check_admission};

/// The parts of an application that a node runs.
#[derive(Default)]
pub(crate) struct Application {
    /// The socket of `app.listen`, until it listens.
    pub(crate) socket: Option<TcpSocket>,
    /// The router for `http_listen`, if the application has a single address.
    pub(crate) shared_router: Option<Arc<OnceLock<Router>>>,
    /// The setup, while it runs.
    pub(crate) setup: JoinSet<Result<App, BoxError>>,
    /// The jobs that have not been started.
    pub(crate) jobs: Option<Jobs>,
    pub(crate) shutdown_hooks: Vec<ShutdownHook>,
}

impl Application {
    pub(crate) async fn bind(app: &App, options: &NodeOptions) -> anyhow::Result<Self> {
        let socket = match &options.app.listen {
            Some(address) => Some(bind::reserve("app.listen", address).await?),
            None => None,
        };
        let shared_router = (app.program.has_router && socket.is_none()).then(Arc::default);
        Ok(Self { socket, shared_router, ..Self::default() })
    }

    /// Starts the schema and the setup of `app`. If it has neither, it is complete, and is returned.
    pub(crate) fn start_setup(
        &mut self,
        mut app: App,
        settings: ApplicationSettings,
        options: &NodeOptions,
        state: &Arc<NodeState>,
        context: Context,
    ) -> Option<App> {
        app.dev = None;
        let guard = ReleaseGuard::new(&app, options.forces_backfills, state, &context);
        if app.setup.is_none() && app.schema.is_empty() {
            // `hearthd` and a node with `store_only` run no application, so they record no release.
            if app.has_code() {
                admit_without_tables(state, guard);
            }
            return Some(app);
        }
        state.hosted.is_setting_up.store(true, Ordering::Relaxed);
        // These run even if the setup does not finish.
        self.shutdown_hooks.append(&mut app.shutdown_hooks);
        let schema = app.schema.start(state, &context, &guard);
        let node = Arc::clone(state);
        let skips_row_check = options.skips_row_check;
        let complete = async move {
            schema.await?;
            if let Some(setup) = app.setup.take() {
                app = setup(app, settings, context.clone()).await?;
                app.schema.validate()?;
                guard.end_setup(&node, &app.schema);
                app.schema.start(&node, &context, &guard).await?;
            }
            app.schema.admit(&node, guard, skips_row_check).await;
            check_admission(&node)?;
            Ok(app)
        };
        self.setup.spawn_on(complete, &state.hosted.runtime);
        None
    }

    /// Validates a complete application, and serves its router until `stopped` becomes true. Returns
    /// the task of its listener, if it has one.
    pub(crate) async fn serve(
        &mut self,
        mut app: App,
        state: &Arc<NodeState>,
        context: &Context,
        options: &NodeOptions,
        security: &Security,
        stopped: watch::Receiver<bool>,
    ) -> anyhow::Result<Option<JoinHandle<()>>> {
        self.shutdown_hooks.append(&mut app.shutdown_hooks);
        ensure!(
            app.setup.is_none()
                && app.dev.is_none()
                && app.program.has_listener() == self.socket.is_some(),
            "App::setup, App::dev and App::single_address must not be called within a setup"
        );
        self.jobs = Some(Jobs::prepare(app.jobs, state, options)?);
        if let Some(json) = app.openapi {
            serde_json::from_str::<serde::de::IgnoredAny>(json).context("App::openapi")?;
            state.hosted.openapi.get_or_init(|| json);
        }
        let router = {
            // This builds the application's layers, which may spawn tasks.
            let _runtime = state.hosted.runtime.enter();
            application::layer(app.router.unwrap_or_default())
        };
        if let Some(shared) = &self.shared_router {
            router::check_conflicts(&router).await?;
            shared.get_or_init(|| router.clone());
        }
        let Some(socket) = self.socket.take() else { return Ok(None) };
        let _runtime = state.hosted.runtime.enter();
        let address = socket.local_addr()?;
        let listener = bind::listen(socket)
            .with_context(|| format!("app.listen {address}"))
            .map_err(|error| NodeError::new(NodeErrorKind::Bind, error))?;
        let server = Server::new(
            Arc::clone(state),
            Arc::clone(&context.scheduler),
            RequestLimits { idle_timeout: options.app.idle_timeout, ..options.request_limits },
            options.trust.clone(),
            security.application_https.clone(),
            address.ip(),
            Service {
                router,
                state: Default::default(),
                serves_grpc: false,
                is_long_poll: |_| false,
            },
        );
        let help = "Number of open connections to app.listen. Limited by app.connections_max.";
        let connections = gauge(&state.registry, "hearth_app_connections", help)?;
        let server = server.for_application(options.app.extra_streams_max, connections);
        tracing::info!(%address, "the application is listening");
        let limit = ConnectionLimit::new(options.app.connections_max);
        Ok(Some(listener::spawn(listener, server, limit, stopped)))
    }

    /// Gives up an application that is stale, or whose setup has failed. The store keeps running, because
    /// the remedy may be to correct its data.
    pub(crate) fn abandon(&mut self, state: &NodeState, http: SocketAddr, error: &NodeError) {
        self.socket = None;
        self.jobs = None;
        if !state.hosted.health.is_refused() {
            tracing::error!(
                "{error}. This node keeps voting, and serves Hearth's API on {http}, but is not ready. \
                 Correct the cause, and restart it"
            );
            state.hosted.health.fail_setup(&error.to_string());
        }
    }

    /// Runs the shutdown hooks, for at most `timeout` together.
    pub(crate) async fn shut_down(self, state: &NodeState, store: Store, timeout: Duration) {
        let is_stale = state.hosted.health.is_refused();
        let hooks = async {
            for hook in self.shutdown_hooks.into_iter().filter(|_| !is_stale) {
                let task = state.hosted.runtime.spawn(hook(store.clone()));
                if let Err(error) = task.await.unwrap_or_else(|panic| Err(panic.into())) {
                    tracing::error!("a shutdown hook failed: {:#}", anyhow!(error));
                }
            }
            state.hosted.search_indexes.wait_until_stopped().await;
        };
        if tokio::time::timeout(timeout, hooks).await.is_err() {
            tracing::error!(?timeout, "a shutdown hook did not finish. Raise shutdown_timeout");
        }
    }
}
