//! Node lifecycle: bind, serve, open the store, run, shut down.
//!
//! **Invariant.** Nothing is written to the data directory until the configuration is valid, the
//! ports are bound and the directory is known to belong to this node.

pub(crate) mod check;
mod compute_only;
mod credentials;
pub(crate) mod embedded;
mod hosting;
mod listeners;
mod quorum_guard;
pub(crate) mod recovery;
mod store;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use hearthdb_http::routes;
use hearthdb_monitoring::logs::recent::RecentLogs;
use hearthdb_monitoring::registry;
use hearthdb_raft::{CloseError, RaftStore, Uplink};
use hearthdb_server::limits::StreamResources;
use hearthdb_server::request::access::AccessControl;
use hearthdb_server::request::diagnostics::Diagnostics;
use hearthdb_server::request::node_state::{Hosting, NodeState, Telemetry, Timeouts};
use hearthdb_server::request::streams::Streams;
use hearthdb_server::security::{Security, SecurityMetrics};
use hearthdb_server::status::application_health::ApplicationState;
use hearthdb_server::status::backups::BackupTracker;
use hearthdb_server::status::cluster_state;
use hearthdb_storage::disk::data_dir::stored_name;
use prometheus::{IntGauge, Opts, Registry};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::app::App;
use crate::backups::location::BackupDirectory;
use crate::backups::{self, BackupMetrics};
use crate::config;
use crate::config::options::NodeOptions;
use crate::context::Context;
use crate::error::{NodeError, NodeErrorKind as Kind};
use crate::jobs::{JobHost, StopSignal, watchdog};
use crate::node::hosting::Application;
use crate::node::listeners::{bind_listeners, serve_clients};
use crate::node::store::{open_store, publish_store};

/// Maximum time that remaining background work may delay the end of a runtime. Nothing depends on
/// that work finishing.
pub(crate) const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The resources that the host process provides to a node.
pub(crate) struct Host {
    /// The runtime for the application's code.
    pub(crate) application: Handle,
    pub(crate) registry: Registry,
    pub(crate) recent_logs: Arc<RecentLogs>,
    /// Requests to reload the credentials.
    pub(crate) hangup: Option<Signal>,
    /// Reports the node's state to its service manager, in the format of sd_notify(3).
    pub(crate) notify: fn(&str),
}

/// Returns the registry of a node, with the metrics of the process.
pub(crate) fn new_registry(options: &NodeOptions) -> prometheus::Result<Registry> {
    let registry = registry::registry(env!("CARGO_PKG_VERSION"), &options.name)?;
    if let Some(hearthdb_raft::Application { name, version, .. }) = &options.store.application {
        let help = "Always 1. The labels are the name and the version of this node's application.";
        let info = Opts::new("hearth_application_info", help).const_label("name", name);
        let info = IntGauge::with_opts(info.const_label("version", version))?;
        info.set(1);
        registry.register(Box::new(info))?;
    }
    Ok(registry)
}

/// A node that serves requests, which wait until its store is open.
pub(crate) struct Serving {
    pub(crate) state: Arc<NodeState>,
    pub(crate) context: Context,
    pub(crate) http_address: SocketAddr,
    /// The address of the application's router.
    pub(crate) app_address: SocketAddr,
    /// Set if the application's setup fails, which the node outlives.
    pub(crate) setup_failure: Arc<OnceLock<NodeError>>,
    options: NodeOptions,
    security: Arc<Security>,
    /// `None` on a compute-only node.
    peer_listener: Option<TcpListener>,
    application: Application,
    backups: Option<(BackupDirectory, BackupMetrics)>,
    backup_task: Option<JoinHandle<()>>,
    /// Tells `tasks` to finish.
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    notify: fn(&str),
}

/// Binds the ports, starts the setup of the application, and starts serving.
///
/// # Errors
/// Returns a one-line error that names the setting to change.
pub(crate) async fn serve(
    mut app: App,
    mut options: NodeOptions,
    mut host: Host,
) -> anyhow::Result<Serving> {
    if options.is_store_only {
        app = App::new(app.program.name, app.program.version);
    }
    app.schema.validate()?;
    for warning in options.warnings() {
        tracing::warn!("{warning}");
    }
    if let Err(error) = hearthdb_sys::disable_huge_pages() {
        tracing::warn!(%error, "failed to turn off transparent huge pages, so memory may not be returned");
    }
    if config::memory::has_wasteful_allocator() {
        tracing::warn!(
            "this program uses glibc's allocator, with which a node under lasting load can take \
             twice the memory that its quota counts, so its default quota is smaller. Run `cargo add \
             mimalloc --features no_thp`, and add to main.rs: #[global_allocator] static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;"
        );
    }
    config::metrics::register_limit_metrics(&options, &host.registry)?;
    let mut security =
        Security::load(&options.security).map_err(|error| NodeError::new(Kind::Config, error))?;
    let security_metrics = SecurityMetrics::register(&host.registry)?;
    let backups =
        check::backup_directory(&options).map_err(|error| NodeError::new(Kind::Config, error))?;

    let (client_listeners, peer_listener) =
        bind_listeners(&options).await.map_err(|error| NodeError::new(Kind::Bind, error))?;
    let http_address = client_listeners.http.local_addr()?;
    let mut application = Application::bind(&app, &options)
        .await
        .map_err(|error| NodeError::new(Kind::Bind, error))?;
    let app_address = application.socket.as_ref().map_or(Ok(http_address), |it| it.local_addr())?;
    credentials::generate(&mut security, &options, http_address)
        .map_err(|error| NodeError::new(Kind::Store, error))?;
    let security = Arc::new(security);
    let state = new_state(&options, &security, &host)?;
    let context = Context::new(&state)?;
    if options.is_store_only {
        tracing::warn!(
            "store_only is set, so this node runs no setup, routes or jobs, and is not ready"
        );
        state.hosted.health.set_state(ApplicationState::StoreOnly);
    } else if app.has_code() {
        tokio::spawn(state.supervisor.restarting("watchdog", Arc::clone(&state), watchdog::run));
    }
    // Alerts take the youngest backup of any node, so one without a store must report none.
    let registry = if options.is_compute_only { &Registry::new() } else { &host.registry };
    let backups = backups.zip(Some(BackupMetrics::register(registry, &state.backups)?));
    let settings = std::mem::replace(&mut options.application_settings, Box::new(()));
    let (program, mut endpoints) = (app.program, routes::all());
    if let Some(start) = app.endpoints.take() {
        let _runtime = host.application.enter();
        endpoints.extend(start(&*settings, context.clone()).map_err(|it| anyhow!(it))?);
    }
    let ((stop, stopped), mut tasks) = (watch::channel(false), Vec::new());
    if let Some(app) = application.start_setup(app, settings, &options, &state, context.clone()) {
        let served =
            application.serve(app, &state, &context, &options, &security, stopped.clone()).await;
        tasks.extend(served.map_err(|error| NodeError::new(Kind::Application, error))?);
    }
    tasks.extend(serve_clients(
        client_listeners,
        &context,
        &endpoints,
        &application,
        &options,
        &security,
        &stopped,
    )?);
    compute_only::attach(&state, &options, http_address);
    let hangup = host.hangup.take();
    let supervisor = state.supervisor.clone();
    tokio::spawn(Arc::clone(&security).run_reloader(security_metrics, hangup, supervisor));
    tracing::info!(version = program.version, http = %http_address, "{} is starting", program.name);
    let notify = host.notify;
    Ok(Serving {
        state,
        context,
        http_address,
        app_address,
        setup_failure: Arc::default(),
        options,
        security,
        peer_listener,
        application,
        backups,
        backup_task: None,
        stop,
        tasks,
        notify,
    })
}

/// A node that has been told to stop, or has failed.
pub(crate) struct Stopping {
    node: Serving,
    store: Option<Arc<RaftStore>>,
    /// The reason why the node failed.
    pub(crate) failure: Option<NodeError>,
}

impl Serving {
    /// Opens the store while the application sets itself up, and runs until `shutdown` completes or
    /// the store fails.
    ///
    /// # Errors
    /// Fails if the store cannot be opened.
    pub(crate) async fn run_until(
        mut self,
        shutdown: impl Future<Output = ()>,
    ) -> anyhow::Result<Stopping> {
        let (mut shutdown, mut store) = (pin!(shutdown), None::<Arc<RaftStore>>);
        let (peer_listener, mut backups) = (self.peer_listener.take(), self.backups.take());
        let mut schedule = self.options.backups.take();
        let Self { ref state, ref context, ref options, ref security, ref stop, notify, .. } = self;
        let application = &mut self.application;
        if options.is_compute_only {
            notify("READY=1\nSTATUS=compute only");
        }
        let open = |it| open_store(options, self.http_address, security, state, notify, it);
        let mut opening = FuturesUnordered::from_iter(peer_listener.map(open));
        let failure = loop {
            let has_jobs_to_start = store.is_some() && application.jobs.is_some();
            tokio::select! {
                () = &mut shutdown => break None,
                Some(reason) = compute_only::wait_for_failure(state) => {
                    break Some(NodeError::new(Kind::Membership, anyhow!(reason)));
                }
                Some(opened) = opening.next() => {
                    let store = store.insert(Arc::new(opened.map_err(NodeError::of_open)?));
                    publish_store(state, Arc::clone(&context.scheduler), store, options, notify)?;
                    let input = (Arc::clone(state), Arc::clone(store), stop.subscribe());
                    let task = state.supervisor.restarting("cluster state", input, |(node, raft, stopped)| async move {
                        cluster_state::run(&node.cluster_state, &raft, stopped).await;
                    });
                    self.tasks.push(tokio::spawn(task));
                    if let Some((schedule, (to, metrics))) = schedule.take().zip(backups.take()) {
                        let supervisor = state.supervisor.clone();
                        let task = backups::run_schedule(schedule, to, Arc::clone(store), metrics, supervisor);
                        self.backup_task = Some(tokio::spawn(task));
                    }
                }
                Some(app) = application.setup.join_next() => {
                    let served = async {
                        let app = app.map_err(NodeError::of_setup)?.map_err(NodeError::of_setup)?;
                        application.serve(app, state, context, options, security, stop.subscribe()).await
                    };
                    match served.await {
                        Ok(task) => self.tasks.extend(task),
                        Err(error) => {
                            let error = NodeError::new(Kind::Application, error);
                            if options.is_compute_only {
                                break Some(error);
                            }
                            application.abandon(state, self.http_address, &error);
                            self.setup_failure.get_or_init(|| error);
                        }
                    }
                    state.hosted.is_setting_up.store(false, Ordering::Relaxed);
                }
                Some(reason) = async { Some(store.as_ref()?.wait_for_failure().await) } => {
                    tracing::error!(reason, "the store failed; shutting down");
                    break Some(NodeError::new(Kind::Store, anyhow!("the store failed: {reason}")));
                }
                true = state.hosted.health.wait_for_admission(), if has_jobs_to_start => {
                    if let Some((store, jobs)) = store.as_ref().zip(application.jobs.take()) {
                        self.tasks.extend(jobs.spawn(&JobHost {
                            node: Arc::clone(state),
                            scheduler: Arc::clone(&context.scheduler),
                            raft: Arc::clone(store),
                            stop: StopSignal(stop.subscribe()),
                            shutdown_timeout: options.shutdown_timeout,
                        }));
                    }
                }
            }
        };
        application.setup.abort_all();
        drop(opening);
        if store.is_none() && !self.options.is_compute_only {
            // The requests in progress are waiting for the store.
            (self.options.shutdown_delay, self.tasks) = (Duration::ZERO, Vec::new());
        }
        Ok(Stopping { node: self, store, failure })
    }
}

impl Stopping {
    /// Hands over leadership, waits for the requests in progress and the shutdown hooks, and closes
    /// the store.
    ///
    /// # Errors
    /// Fails if the disk is stalled. Dropping the store or its runtime would then block too.
    pub(crate) async fn finish(self) -> Result<(), CloseError> {
        let Serving {
            state, context, options, stop, tasks, backup_task, application, notify, ..
        } = self.node;
        state.stopping.store(true, Ordering::Relaxed);
        let hooks = options.shutdown_timeout * u32::from(!application.shutdown_hooks.is_empty());
        let stop_max = options.shutdown_duration_max().saturating_add(hooks);
        // The service manager then waits, even if its own timeout is shorter.
        let timeout_us = u64::try_from(stop_max.as_micros()).unwrap_or(u64::MAX);
        notify(&format!("STOPPING=1\nSTATUS=stopping\nEXTEND_TIMEOUT_USEC={timeout_us}"));
        tracing::info!(?stop_max, "stopping");
        if self.failure.is_none() {
            // Before the delay, so that voters that stop together still see each other.
            quorum_guard::wait(&state, options.shutdown_quorum_timeout).await;
        }
        backup_task.inspect(JoinHandle::abort);
        if self.failure.is_none() {
            // `/readyz` already fails, and each connection closes after its next response.
            tokio::time::sleep(options.shutdown_delay).await;
        }
        stop.send_replace(true);
        if let Some(store) = &self.store {
            // Watches never finish on their own. Their clients resume on another node.
            store.stop_watchers();
            store.transfer_leadership().await;
        }
        if tokio::time::timeout(options.shutdown_timeout, join_all(tasks)).await.is_err() {
            tracing::warn!("requests are still in progress after shutdown_timeout; aborting them");
        }
        application.shut_down(&state, context.store(), options.shutdown_timeout).await;
        if let Some(store) = self.store
            && let Err(error) = store.close(options.shutdown_timeout).await
        {
            std::mem::forget(store);
            return Err(error);
        }
        if let Some(tracer) = state.tracer.clone() {
            // Spans that cannot be sent in time are dropped: shutdown must not wait for a collector.
            drop(tokio::task::spawn_blocking(move || tracer.close()).await);
        }
        tracing::info!("stopped");
        Ok(())
    }
}

/// Creates the state that all requests share. It has no store yet.
fn new_state(
    options: &NodeOptions,
    security: &Security,
    host: &Host,
) -> anyhow::Result<Arc<NodeState>> {
    let registry = host.registry.clone();
    let hosting =
        Hosting { runtime: host.application.clone(), is_compute_only: options.is_compute_only };
    let resources = StreamResources {
        connections_max: options.connections_max,
        app_connections_max: options.app.listen.as_ref().map(|_| options.app.connections_max),
        buffer_bytes_max: options.admission.buffer_bytes_max,
        reserve: options.admission.reserve,
    };
    let streams = Streams::register(options.stream_limits, resources, &registry)?;
    let diagnostics = Diagnostics::new(
        Arc::clone(&host.recent_logs),
        options.redacted_toml.clone(),
        options.store.data_dir.clone(),
        options.log_readers_max,
    );
    let is_new =
        options.is_compute_only || matches!(stored_name(&options.store.data_dir), Ok(None));
    let follower = compute_only::follow_policy(options, security);
    let access =
        AccessControl::new(security, !is_new || options.bootstrap_backup.is_some(), follower);
    let timeouts = Timeouts {
        request_timeout: options.store.request_timeout,
        slow_request_threshold: options.slow_request_threshold,
        once_window: options.once_window,
    };
    let tracer = match &options.traces {
        #[cfg(feature = "otlp")]
        Some(traces) => Some(crate::otlp::tracer(traces, &registry)?),
        _ => None,
    };
    let interval = options.backups.as_ref().map(|schedule| schedule.interval);
    let backups = Arc::new(BackupTracker::new(interval, options.backup_age_max));
    let telemetry = Telemetry { registry, tracer, backups };
    let name = options.name.clone();
    let state = NodeState::new(name, access, hosting, streams, diagnostics, telemetry, timeouts)?;
    if is_new {
        let seeds = options.store.join.clone();
        state.uplink.get_or_init(|| Uplink::new(&options.name, seeds, security.peers.clone()));
    }
    Ok(state)
}
