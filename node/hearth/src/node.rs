//! Node lifecycle: bind, serve, open the store, run, shut down.
//!
//! **Invariant.** Nothing is written to the data directory until the configuration is valid, the
//! ports are bound and the directory is known to belong to this node.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use axum::http::HeaderValue;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use hearth_http::endpoint::Endpoint;
use hearth_http::{router, routes};
use hearth_monitoring::logs::LogError;
use hearth_monitoring::logs::recent::RecentLogs;
use hearth_monitoring::registry;
use hearth_node::limits::ADMIN_CONNECTIONS_MAX;
use hearth_node::request::access::AccessControl;
use hearth_node::request::admission::AdmissionGate;
use hearth_node::request::diagnostics::Diagnostics;
use hearth_node::request::node_state::{
    ETCD_LIMITS_TOPIC, Hosting, NodeState, Telemetry, Timeouts,
};
use hearth_node::request::streams::Streams;
use hearth_node::security::{Security, SecurityMetrics};
use hearth_node::server::bind::bind;
use hearth_node::server::listener::ConnectionLimit;
use hearth_node::server::{ApiSurface, Server, Service, listener};
use hearth_raft::{CloseError, RaftStore, StoreOptions, stored_name};
use prometheus::{IntGauge, Opts, Registry};
use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::app::Context;
use crate::backups::location::{BackupDirectory, BackupLocation};
use crate::backups::{self, BackupMetrics, BackupSchedule};
use crate::config::descriptors;
use crate::config::options::NodeOptions;
use crate::hosting::Application;
use crate::{compute_only, config, quorum_guard, recovery};

/// Maximum time to wait for another process to release the data directory. A killed process
/// releases it only after freeing its memory, which may be many GiB.
const DATA_DIR_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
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
    /// Reports the node's state to its supervisor.
    pub(crate) notify: fn(&[NotifyState<'_>]),
}

/// Performs the startup checks without changing anything. Addresses and a data directory
/// that are in use are accepted, because the node itself may be running.
///
/// # Errors
/// Returns the errors of a start, and those of unusable certificates. Otherwise, returns the
/// warnings about certificates.
pub(crate) fn check(
    options: &NodeOptions,
    client_certs: &[std::path::PathBuf],
) -> anyhow::Result<Vec<String>> {
    descriptors::available(options.admin_listen.as_deref())?;
    let admin = options.admin_listen.iter().map(|address| ("http.admin_listen", address));
    let etcd = options.etcd.iter().map(|etcd| ("etcd.listen", &etcd.listen));
    let metrics = options.metrics_listen.iter().map(|address| ("etcd.metrics_listen", address));
    let peer = (!options.is_compute_only).then_some(("peer_listen", &options.peer_listen));
    let app = options.app.listen.iter().map(|address| ("app.listen", address));
    let http = app.chain([("http_listen", &options.http_listen)]);
    for (key, address) in http.chain(peer).chain(admin).chain(etcd).chain(metrics) {
        match std::net::TcpListener::bind(address) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                return Err(error).with_context(|| format!("{key} {address}"));
            }
            _ => {}
        }
    }
    if let Some(path) = &options.log.dir {
        hearth_raft::check_writable(path)
            .map_err(|source| LogError::Dir { path: path.clone(), source })?;
    }
    backup_directory(options)?;
    let warnings = Security::load(&options.security)?.check(client_certs)?;
    if !options.is_compute_only {
        RaftStore::validate_options(&options.store)?;
    }
    Ok(warnings)
}

/// Returns the registry of a node, with the metrics of the process.
pub(crate) fn new_registry(options: &NodeOptions) -> prometheus::Result<Registry> {
    let registry = registry::registry(env!("CARGO_PKG_VERSION"), &options.name)?;
    if let Some(hearth_raft::Application { name, version, .. }) = &options.store.application {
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
    pub(crate) http_address: SocketAddr,
    /// The address of the application's router.
    pub(crate) app_address: SocketAddr,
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
    notify: fn(&[NotifyState<'_>]),
}

/// Binds the ports, starts the setup of the application, and starts serving.
///
/// # Errors
/// Returns a one-line error that names the setting to change.
pub(crate) async fn serve(
    mut app: crate::App,
    mut options: NodeOptions,
    mut host: Host,
) -> anyhow::Result<Serving> {
    for warning in options.warnings() {
        tracing::warn!("{warning}");
    }
    config::metrics::register_limit_metrics(&options, &host.registry)?;
    // Alerts take the youngest backup of any node, so one without a store must report none.
    let unused = Registry::new();
    let backup_metrics =
        BackupMetrics::register(if options.is_compute_only { &unused } else { &host.registry })?;
    let security = Arc::new(Security::load(&options.security)?);
    let security_metrics = SecurityMetrics::register(&host.registry)?;
    let backups = backup_directory(&options)?.map(|directory| (directory, backup_metrics));

    let (client_listeners, peer_listener) = bind_listeners(&options).await?;
    let http_address = client_listeners.http.local_addr()?;
    let mut application = Application::bind(&app, &options).await?;
    let app_address = application.socket.as_ref().map_or(Ok(http_address), |it| it.local_addr())?;
    let state = new_app(&options, &security, &host)?;
    let settings = std::mem::replace(&mut options.application_settings, Box::new(()));
    let (program, mut endpoints) = (app.program, routes::all());
    if let Some(start) = app.endpoints.take() {
        let _runtime = host.application.enter();
        endpoints.extend(start(&*settings, Context::new(&state)).map_err(|it| anyhow!(it))?);
    }
    let ((stop, stopped), mut tasks) = (watch::channel(false), Vec::new());
    if let Some(app) = application.start_setup(app, settings, &state) {
        tasks.extend(application.serve(app, &state, &options, &security, stopped.clone()).await?);
    }
    tasks.extend(serve_clients(
        client_listeners,
        &state,
        &endpoints,
        &application,
        &options,
        &security,
        &stopped,
    )?);
    tokio::spawn(Arc::clone(&security).run_reloader(security_metrics, host.hangup.take()));
    tracing::info!(version = program.version, http = %http_address, "{} is starting", program.name);
    let notify = host.notify;
    Ok(Serving {
        state,
        http_address,
        app_address,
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
    /// The reason why the store or the application's setup failed.
    pub(crate) failure: Option<String>,
}

impl Serving {
    /// Opens the store while the application sets itself up, and runs until `shutdown` completes or
    /// either of them fails.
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
        let Self { ref state, ref options, ref security, ref stop, notify, .. } = self;
        let application = &mut self.application;
        if options.is_compute_only {
            notify(&[NotifyState::Ready, NotifyState::Status("compute only")]);
        }
        let open = |it| open_store(options, self.http_address, security, state, notify, it);
        let mut opening = FuturesUnordered::from_iter(peer_listener.map(open));
        let failure = loop {
            tokio::select! {
                () = &mut shutdown => break None,
                Some(reason) = compute_only::wait_for_failure(state) => break Some(reason),
                Some(opened) = opening.next() => {
                    let store = store.insert(Arc::new(opened?));
                    publish_store(state, store, options, notify)?;
                    if let Some((schedule, (to, metrics))) = schedule.take().zip(backups.take()) {
                        let task = backups::run_schedule(schedule, to, Arc::clone(store), metrics);
                        self.backup_task = Some(tokio::spawn(task));
                    }
                }
                Some(app) = application.setup.join_next() => {
                    let served = async {
                        let app = app?.map_err(|error| anyhow!(error))?;
                        application.serve(app, state, options, security, stop.subscribe()).await
                    };
                    match served.await {
                        Ok(task) => self.tasks.extend(task),
                        Err(error) => break Some(format!("the setup failed: {error:#}")),
                    }
                    state.is_setting_up.store(false, Ordering::Relaxed);
                }
                Some(reason) = async { Some(store.as_ref()?.wait_for_failure().await) } => {
                    tracing::error!(reason, "the store failed; shutting down");
                    break Some(format!("the store failed: {reason}"));
                }
            }
            if store.is_some() {
                for job in application.singletons.drain(..) {
                    self.tasks.push(tokio::spawn(job.run(Arc::clone(state), stop.subscribe())));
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

/// Restores a backup or rejoins the cluster if the options say so, and opens the store.
async fn open_store(
    options: &NodeOptions,
    http_address: SocketAddr,
    security: &Security,
    state: &NodeState,
    notify: fn(&[NotifyState<'_>]),
    peer_listener: TcpListener,
) -> anyhow::Result<RaftStore> {
    let http_advertise = options.http_advertise.clone();
    let store_options = StoreOptions {
        http_advertise: http_advertise.unwrap_or_else(|| http_address.to_string()),
        peer_security: security.peers.clone(),
        tracer: state.tracer.clone(),
        ..options.store.clone()
    };
    // A node without a cluster may wait indefinitely for other nodes, or for the operator's next
    // command.
    if !options.rejoin && matches!(stored_name(&store_options.data_dir), Ok(None)) {
        let status = NotifyState::Status("waiting to bootstrap or join a cluster");
        notify(&[NotifyState::Ready, status]);
    }
    if let Some(backup) = &options.bootstrap_backup
        && RaftStore::wait_until_ready_to_bootstrap(&store_options, &peer_listener).await?
    {
        recovery::restore_at_startup(backup, &store_options).await?;
    }
    if options.rejoin {
        hearth_raft::rejoin(&store_options).await?;
    } else if options.rejoin_if_removed {
        hearth_raft::rejoin_if_removed(&store_options).await?;
    }
    Ok(RaftStore::open(store_options, peer_listener, &state.registry).await?)
}

impl Stopping {
    /// Hands over leadership, waits for the requests in progress and the shutdown hooks, and closes
    /// the store.
    ///
    /// # Errors
    /// Fails if the disk is stalled. Dropping the store or its runtime would then block too.
    pub(crate) async fn finish(self) -> Result<(), CloseError> {
        let Serving { state, options, stop, tasks, backup_task, application, notify, .. } =
            self.node;
        notify(&[NotifyState::Stopping]);
        state.stopping.store(true, Ordering::Relaxed);
        let hooks = options.shutdown_timeout * u32::from(!application.shutdown_hooks.is_empty());
        let stop_max = options.shutdown_duration_max().saturating_add(hooks);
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
        application.shut_down(&state, options.shutdown_timeout).await;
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

/// The sockets on which a node serves clients.
struct ClientListeners {
    http: TcpListener,
    admin: Option<TcpListener>,
    #[cfg_attr(not(feature = "etcd"), allow(dead_code, reason = "the settings are ignored"))]
    etcd: [Option<TcpListener>; 2],
}

/// Waits for the data directory to be released, and binds the client sockets and the peer socket.
async fn bind_listeners(
    options: &NodeOptions,
) -> anyhow::Result<(ClientListeners, Option<TcpListener>)> {
    if !options.is_compute_only {
        hearth_raft::wait_for_data_dir(&options.store.data_dir, DATA_DIR_RELEASE_TIMEOUT).await;
    }
    let http = bind("http_listen", &options.http_listen).await?;
    let bind_if_set = async |key, address: Option<&String>| match address {
        Some(address) => bind(key, address).await.map(Some),
        None => Ok(None),
    };
    let peer = Some(&options.peer_listen).filter(|_| !options.is_compute_only);
    let peer = bind_if_set("peer_listen", peer).await?;
    let admin = bind_if_set("http.admin_listen", options.admin_listen.as_ref()).await?;
    let etcd = bind_if_set("etcd.listen", options.etcd.as_ref().map(|it| &it.listen)).await?;
    let metrics = bind_if_set("etcd.metrics_listen", options.metrics_listen.as_ref()).await?;
    Ok((ClientListeners { http, admin, etcd: [etcd, metrics] }, peer))
}

/// Creates the state that all requests share. It has no store yet.
fn new_app(
    options: &NodeOptions,
    security: &Security,
    host: &Host,
) -> anyhow::Result<Arc<NodeState>> {
    let registry = host.registry.clone();
    let hosting =
        Hosting { runtime: host.application.clone(), is_compute_only: options.is_compute_only };
    let streams = Streams::register(options.stream_limits, &registry)?;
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
    };
    let tracer = match &options.traces {
        #[cfg(feature = "otlp")]
        Some(traces) => Some(crate::otlp::tracer(traces, &registry)?),
        _ => None,
    };
    let telemetry = Telemetry { registry, tracer };
    let name = options.name.clone();
    Ok(NodeState::new(name, access, hosting, streams, diagnostics, telemetry, timeouts)?)
}

/// Serves each API on its listener until `stopped` becomes true, and returns the listeners' tasks.
fn serve_clients(
    listeners: ClientListeners,
    app: &Arc<NodeState>,
    endpoints: &[Endpoint],
    application: &Application,
    options: &NodeOptions,
    security: &Security,
    stopped: &watch::Receiver<bool>,
) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let serve_with = |https, listener: TcpListener, service: Service, limit: ConnectionLimit| {
        let server = Server::new(
            Arc::clone(app),
            options.request_limits,
            options.trust.clone(),
            https,
            listener.local_addr()?.ip(),
            service,
        );
        anyhow::Ok(listener::spawn(listener, server, limit, stopped.clone()))
    };
    let serve =
        |listener, service, limit| serve_with(security.https.clone(), listener, service, limit);
    // Both client APIs share one limit, and therefore one budget of file descriptors.
    let client_limit = ConnectionLimit::new(options.connections_max);
    let surface = match listeners.admin {
        Some(_) => ApiSurface::ClientOnly,
        None => ApiSurface::Full,
    };
    let service = |shared, surface| {
        router::service(app, endpoints, shared, surface, &options.trust.cors_origins)
    };
    let mut tasks = {
        // The application's code must not run on the threads of consensus.
        let shared = application.shared_router.clone();
        let _runtime = shared.is_some().then(|| app.application_runtime.enter());
        vec![serve(listeners.http, service(shared, surface)?, client_limit.clone())?]
    };
    let admin_service =
        listeners.admin.as_ref().map(|_| service(None, ApiSurface::Full)).transpose()?;
    #[cfg(feature = "etcd")]
    let admin_service = {
        let ([listener, metrics], mut admin_service) = (listeners.etcd, admin_service);
        if let Some(listener) = listener {
            let etcd = start_etcd(app, &listener, options, security, stopped)?;
            tasks.push(serve(listener, etcd.service(surface), client_limit.clone())?);
            admin_service = admin_service.map(|service| etcd.extend(service));
        }
        if let Some(listener) = metrics {
            tasks.push(serve_with(
                None,
                listener,
                hearth_etcd::server::probe_service(),
                client_limit,
            )?);
        }
        admin_service
    };
    if let Some((listener, service)) = listeners.admin.zip(admin_service) {
        tasks.push(serve(listener, service, ConnectionLimit::new(ADMIN_CONNECTIONS_MAX))?);
    }
    Ok(tasks)
}

#[cfg(feature = "etcd")]
fn start_etcd(
    app: &Arc<NodeState>,
    listener: &TcpListener,
    options: &NodeOptions,
    security: &Security,
    stopped: &watch::Receiver<bool>,
) -> anyhow::Result<&'static hearth_etcd::server::Server> {
    use hearth_etcd::call::{ListenerState, Permits};
    use hearth_etcd::leader::LeaderMonitor;

    let etcd = options.etcd.as_ref().context("etcd.listen is not set")?;
    let address = listener.local_addr()?.to_string();
    let scheme = security.https.as_ref().map_or("http", |_| "https");
    let url = format!("{scheme}://{}", etcd.advertise.as_ref().unwrap_or(&address));
    tracing::info!(address, url, "the etcd API is enabled");
    app.etcd_url.get_or_init(|| url);
    let state = ListenerState {
        progress_notify_interval: etcd.progress_notify_interval,
        body_timeout: options.request_limits.body_timeout,
        write_timeout: options.request_limits.write_timeout,
        peer_scheme: security.peers.as_ref().map_or("http", |_| "https"),
        leader: LeaderMonitor::new(options.etcd_limits, options.store.election_timeout_max),
        stopped: stopped.clone(),
        member_urls: parking_lot::Mutex::default(),
        permits: Permits::default(),
    };
    Ok(hearth_etcd::server::start(app, state))
}

/// Makes the open store available to requests and to the other members, and reports readiness.
fn publish_store(
    app: &Arc<NodeState>,
    store: &Arc<RaftStore>,
    options: &NodeOptions,
    notify: fn(&[NotifyState<'_>]),
) -> anyhow::Result<()> {
    let cluster_id = format!("{:032x}", store.identity().cluster_id);
    let info =
        Opts::new("hearth_cluster_info", "Always 1. The label is the ID of this node's cluster.");
    let info = IntGauge::with_opts(info.const_label("cluster_id", &cluster_id))?;
    info.set(1);
    app.registry.register(Box::new(info))?;
    // Leak the ID: every response clones the header value, which is free only if it is static.
    app.cluster_id.get_or_init(|| HeaderValue::from_static(cluster_id.clone().leak()));
    app.store.set(AdmissionGate::new(Arc::clone(store), options.admission))?;
    // Use a weak reference, so that the store does not keep itself alive.
    let weak_app = Arc::downgrade(app);
    let etcd_limits = options.etcd_limits;
    store.set_query_handler(move |topic, request| {
        let app = weak_app.upgrade();
        async move {
            let app = app.ok_or("the node is shutting down")?;
            match &*topic {
                ETCD_LIMITS_TOPIC => Ok(serde_json::json!(etcd_limits).to_string().into()),
                quorum_guard::TOPIC => Ok(quorum_guard::local_state(&app).await.into()),
                backups::TOPIC => {
                    let store = app.store.get().ok_or("the node is starting")?;
                    Ok(backups::unavailable_reason(store).into())
                }
                _ => routes::handle_member_request(&app, &topic, &request).await,
            }
        }
    });
    tracing::info!(cluster_id, node_id = store.identity().node_id, "the store is open");
    notify(&[NotifyState::Ready, NotifyState::Status(&format!("member of cluster {cluster_id}"))]);
    Ok(())
}

/// Returns the directory for scheduled backups, if any. An unreachable S3 server does not prevent
/// startup.
fn backup_directory(options: &NodeOptions) -> anyhow::Result<Option<BackupDirectory>> {
    let Some(BackupSchedule { directory, .. }) = &options.backups else {
        return Ok(None);
    };
    #[allow(irrefutable_let_patterns, reason = "without the feature s3")]
    if let BackupLocation::Path(path) = directory {
        hearth_raft::check_writable(path)
            .with_context(|| format!("backup.directory {directory}"))?;
    }
    directory.directory().map(Some).context("backup.directory")
}
