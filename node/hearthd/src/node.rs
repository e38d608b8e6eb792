//! Node lifecycle: bind, serve, open the store, run, shut down.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use axum::http::HeaderValue;
use futures_util::future::join_all;
use hearth_compute::endpoints::Compute;
use hearth_etcd::call::ListenerState;
use hearth_etcd::leader::LeaderMonitor;
use hearth_http::{router, routes};
use hearth_monitoring::logs::recent::RecentLogs;
use hearth_monitoring::logs::{self, LogError};
use hearth_monitoring::registry;
use hearth_monitoring::traces::Tracer;
use hearth_node::limits::ADMIN_CONNECTIONS_MAX;
use hearth_node::request::access::AccessControl;
use hearth_node::request::admission::AdmissionGate;
use hearth_node::request::app::{App, ETCD_LIMITS_TOPIC, Telemetry, Timeouts};
use hearth_node::request::diagnostics::Diagnostics;
use hearth_node::request::streams::Streams;
use hearth_node::security::{Security, SecurityMetrics};
use hearth_node::server::bind::bind;
use hearth_node::server::listener::ConnectionLimit;
use hearth_node::server::{ApiSurface, Server, Service, listener};
use hearth_raft::{Store, StoreOptions, stored_name};
use prometheus::{IntGauge, Opts, Registry};
use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::backups::location::{BackupDirectory, BackupLocation};
use crate::backups::{self, BackupMetrics, BackupSchedule};
use crate::config::descriptors;
use crate::config::options::NodeOptions;
use crate::{config, recovery};

/// Maximum time to wait for another process to release the data directory. A killed process
/// releases it only after freeing its memory, which may be many GiB.
const DATA_DIR_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Exit code when SIGINT aborts the shutdown. It matches what shells report for a process killed by
/// that signal.
const EXIT_INTERRUPTED: libc::c_int = 128 + libc::SIGINT;

/// Performs the startup checks of [`run`] without changing anything. Addresses and a data directory
/// that are in use are accepted, because the node itself may be running.
///
/// # Errors
/// Returns the same errors as [`run`], and those of unusable certificates. Otherwise, returns the
/// warnings about certificates.
pub fn check(
    options: &NodeOptions,
    client_certs: &[std::path::PathBuf],
) -> anyhow::Result<Vec<String>> {
    descriptors::check_limit(options)?;
    let admin = options.admin_listen.iter().map(|address| ("http.admin_listen", address));
    let etcd = options.etcd.iter().map(|etcd| ("etcd.listen", &etcd.listen));
    let metrics = options.metrics_listen.iter().map(|address| ("etcd.metrics_listen", address));
    let addresses = [("http_listen", &options.http_listen), ("peer_listen", &options.peer_listen)];
    for (key, address) in addresses.into_iter().chain(admin).chain(etcd).chain(metrics) {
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
    Store::validate_options(&options.store)?;
    Ok(warnings)
}

/// Runs a node until it receives a shutdown signal or fails.
///
/// Returns success after SIGTERM or SIGINT, and failure if the store fails while the node is
/// running. A SIGINT during shutdown terminates the process immediately.
///
/// # Errors
/// Returns a one-line error that names the setting to change if the node cannot start. Nothing has
/// been changed on disk in that case.
pub async fn run(mut options: NodeOptions) -> anyhow::Result<ExitCode> {
    // Install signal handlers first, so that these signals cannot kill a starting node, and because
    // PID 1 of a container loses any signal that arrives before it has a handler.
    ignore_harmless_signals()?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let log_guard = logs::init(&options.log)?;
    descriptors::apply_budget(&mut options)?;
    let registry = registry::registry(env!("CARGO_PKG_VERSION"), &options.name)?;
    log_guard.register_metrics(&registry)?;
    log_warnings(&options);
    config::metrics::register_limit_metrics(&options, &registry)?;
    hearth_allocator::register_metrics(&registry)?;
    let backup_metrics = BackupMetrics::register(&registry)?;
    let security = Arc::new(Security::load(&options.security)?);
    let security_metrics = SecurityMetrics::register(&registry)?;
    if let Some(dir) = &options.log.dir {
        restrict_log_dir(dir)?;
    }
    let backup_directory = backup_directory(&options)?;

    let (client_listeners, peer_listener) = tokio::select! {
        listeners = bind_listeners(&options) => listeners?,
        () = shutdown_signal(&mut interrupt, &mut terminate) => return Ok(ExitCode::SUCCESS),
    };
    let http_address = client_listeners.http.local_addr()?;
    let app = new_app(&options, &security, log_guard.recent_logs(), registry)?;
    let (stop, stopped) = watch::channel(false);
    let listener_tasks = serve_clients(client_listeners, &app, &options, &security, &stopped)?;
    tokio::spawn(
        Arc::clone(&security).run_reloader(security_metrics, signal(SignalKind::hangup())?),
    );
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        http = %http_address,
        "hearthd is starting"
    );

    let http_advertise = options.http_advertise.clone();
    let store_options = StoreOptions {
        http_advertise: http_advertise.unwrap_or_else(|| http_address.to_string()),
        peer_security: security.peers.clone(),
        tracer: app.tracer.clone(),
        ..options.store.clone()
    };
    let store = tokio::select! {
        opened = open_store(&options, store_options, peer_listener, &app.registry) => {
            Arc::new(opened?)
        }
        () = shutdown_signal(&mut interrupt, &mut terminate) => {
            exit_on_interrupt();
            return Ok(ExitCode::SUCCESS);
        }
    };
    publish_store(&app, &store, &options)?;
    hearth_allocator::purge_after_startup();
    let backups = options.backups.take().zip(backup_directory);
    let backups = backups.map(|(schedule, directory)| {
        let store = Arc::clone(&store);
        tokio::spawn(backups::run_schedule(schedule, directory, store, backup_metrics))
    });

    let (code, delay) = tokio::select! {
        () = shutdown_signal(&mut interrupt, &mut terminate) => {
            (ExitCode::SUCCESS, options.shutdown_delay)
        }
        reason = store.wait_for_failure() => {
            tracing::error!(reason, "the store failed; shutting down");
            (ExitCode::FAILURE, Duration::ZERO)
        }
    };
    exit_on_interrupt();
    notify_systemd(&[NotifyState::Stopping]);
    app.stopping.store(true, Ordering::Relaxed);
    tracing::info!(stop_max = ?options.shutdown_duration_max(), "stopping");
    backups.inspect(JoinHandle::abort);
    // `/readyz` already fails, and each connection closes after its next response.
    tokio::time::sleep(delay).await;
    stop.send_replace(true);
    drain(&store, listener_tasks, options.shutdown_timeout).await;
    if let Err(error) = store.close(options.shutdown_timeout).await {
        tracing::error!(
            %error,
            "exiting without closing the store; the next start will recover from the log"
        );
        // Flush the logs and exit directly: dropping the store or the runtime would also block on
        // the disk.
        drop(log_guard);
        std::process::exit(1);
    }
    if let Some(tracer) = app.tracer.clone() {
        // Spans that cannot be sent in time are dropped: shutdown must not wait for a collector.
        drop(tokio::task::spawn_blocking(move || tracer.close()).await);
    }
    tracing::info!("stopped");
    Ok(code)
}

fn log_warnings(options: &NodeOptions) {
    for warning in options.warnings() {
        tracing::warn!("{warning}");
    }
    if let Some(missing) = options.lock_file.as_ref().filter(|file| !file.exists()) {
        tracing::info!(
            "lock file {} does not exist; each /local_program run waits three seconds for it",
            missing.display()
        );
    }
}

/// The sockets on which a node serves clients.
struct ClientListeners {
    http: TcpListener,
    admin: Option<TcpListener>,
    etcd: Option<TcpListener>,
    metrics: Option<TcpListener>,
}

/// Waits for the data directory to be released, and binds the client sockets and the peer socket.
async fn bind_listeners(options: &NodeOptions) -> anyhow::Result<(ClientListeners, TcpListener)> {
    hearth_raft::wait_for_data_dir(&options.store.data_dir, DATA_DIR_RELEASE_TIMEOUT).await;
    let http = bind("http_listen", &options.http_listen).await?;
    let peer = bind("peer_listen", &options.peer_listen).await?;
    let bind_if_set = async |key, address: Option<&String>| match address {
        Some(address) => bind(key, address).await.map(Some),
        None => Ok(None),
    };
    let admin = bind_if_set("http.admin_listen", options.admin_listen.as_ref()).await?;
    let etcd = bind_if_set("etcd.listen", options.etcd.as_ref().map(|it| &it.listen)).await?;
    let metrics = bind_if_set("etcd.metrics_listen", options.metrics_listen.as_ref()).await?;
    Ok((ClientListeners { http, admin, etcd, metrics }, peer))
}

/// Creates the state that all requests share. It has no store yet.
fn new_app(
    options: &NodeOptions,
    security: &Security,
    recent_logs: Arc<RecentLogs>,
    registry: Registry,
) -> anyhow::Result<Arc<App>> {
    let compute = Compute::new(&options.cpu, options.local_program.clone(), &registry)?;
    let streams = Streams::register(options.stream_limits, &registry)?;
    let diagnostics = Diagnostics::new(
        recent_logs,
        options.redacted_toml.clone(),
        options.store.data_dir.clone(),
        options.log_readers_max,
    );
    let is_new = matches!(stored_name(&options.store.data_dir), Ok(None));
    let access = AccessControl::new(security, !is_new || options.bootstrap_backup.is_some());
    let timeouts = Timeouts {
        request_timeout: options.store.request_timeout,
        slow_request_threshold: options.slow_request_threshold,
    };
    let tracer = match &options.traces {
        Some(traces) => Some(Tracer::new(traces, crate::otlp::exporter(traces)?, &registry)?),
        None => None,
    };
    let telemetry = Telemetry { registry, tracer };
    let name = options.name.clone();
    Ok(App::new(name, access, compute, streams, diagnostics, telemetry, timeouts)?)
}

/// Serves each API on its listener until `stopped` becomes true, and returns the listeners' tasks.
fn serve_clients(
    listeners: ClientListeners,
    app: &Arc<App>,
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
    let (mut tasks, mut etcd_server) = (Vec::new(), None);
    if let Some((listener, etcd)) = listeners.etcd.zip(options.etcd.as_ref()) {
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
        };
        let service = etcd_server.insert(hearth_etcd::server::start(app, state)).service(surface);
        tasks.push(serve(listener, service, client_limit.clone())?);
    }
    if let Some(listener) = listeners.metrics {
        tasks.push(serve_with(
            None,
            listener,
            hearth_etcd::server::probe_service(),
            client_limit.clone(),
        )?);
    }
    let cors_origins = &options.trust.cors_origins;
    tasks.push(serve(listeners.http, router::service(app, surface, cors_origins)?, client_limit)?);
    if let Some(listener) = listeners.admin {
        let mut service = router::service(app, ApiSurface::Full, cors_origins)?;
        if let Some(etcd) = etcd_server {
            service = etcd.extend(service);
        }
        tasks.push(serve(listener, service, ConnectionLimit::new(ADMIN_CONNECTIONS_MAX))?);
    }
    Ok(tasks)
}

/// Restores a backup or rejoins the cluster if `options` say so, and opens the store.
async fn open_store(
    options: &NodeOptions,
    store_options: StoreOptions,
    peer_listener: TcpListener,
    registry: &Registry,
) -> anyhow::Result<Store> {
    // A node without a cluster may wait indefinitely for other nodes, or for the operator's next
    // command.
    if !options.rejoin && matches!(stored_name(&store_options.data_dir), Ok(None)) {
        notify_systemd(&[
            NotifyState::Ready,
            NotifyState::Status("waiting to bootstrap or join a cluster"),
        ]);
    }
    if let Some(backup) = &options.bootstrap_backup
        && Store::wait_until_ready_to_bootstrap(&store_options, &peer_listener).await?
    {
        recovery::restore_at_startup(backup, &store_options).await?;
    }
    if options.rejoin {
        hearth_raft::rejoin(&store_options).await?;
    }
    Ok(Store::open(store_options, peer_listener, registry).await?)
}

/// Makes the open store available to requests and to the other members, and reports readiness.
fn publish_store(app: &Arc<App>, store: &Arc<Store>, options: &NodeOptions) -> anyhow::Result<()> {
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
                backups::TOPIC => {
                    let store = app.store.get().ok_or("the node is starting")?;
                    Ok(backups::unavailable_reason(store).into())
                }
                _ => routes::handle_member_request(&app, &topic, &request).await,
            }
        }
    });
    tracing::info!(cluster_id, node_id = store.identity().node_id, "the store is open");
    notify_systemd(&[
        NotifyState::Ready,
        NotifyState::Status(&format!("member of cluster {cluster_id}")),
    ]);
    Ok(())
}

/// Hands over leadership, and waits up to `timeout` for the requests in progress.
async fn drain(store: &Store, listener_tasks: Vec<JoinHandle<()>>, timeout: Duration) {
    // Watches never finish on their own. Their clients resume on another node.
    store.stop_watchers();
    store.transfer_leadership().await;
    if tokio::time::timeout(timeout, join_all(listener_tasks)).await.is_err() {
        tracing::warn!("requests are still in progress after shutdown_timeout; aborting them");
    }
}

/// Reports the node's state to systemd, if it runs under systemd.
fn notify_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}

/// Returns the directory for scheduled backups, if any. An unreachable S3 server does not prevent
/// startup.
fn backup_directory(options: &NodeOptions) -> anyhow::Result<Option<BackupDirectory>> {
    let Some(BackupSchedule { directory, .. }) = &options.backups else {
        return Ok(None);
    };
    if let BackupLocation::Path(path) = directory {
        hearth_raft::check_writable(path)
            .with_context(|| format!("backup.directory {directory}"))?;
    }
    directory.directory().map(Some).context("backup.directory")
}

/// Makes the log directory inaccessible to other users, unless it also contains other files, as
/// `/var/log` does.
fn restrict_log_dir(dir: &Path) -> io::Result<()> {
    let is_log_file = |name: &OsStr| name.as_encoded_bytes().starts_with(b"hearthd.");
    for entry in std::fs::read_dir(dir)? {
        if !is_log_file(&entry?.file_name()) {
            return Ok(());
        }
    }
    hearth_raft::restrict_to_owner(dir)
}

/// Ignores signals that have no meaning here but terminate a process by default.
fn ignore_harmless_signals() -> io::Result<()> {
    let harmless = [
        // The terminal was closed, or an operator requested a reload.
        SignalKind::hangup(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
        // Exceeding the file size limit (`ulimit -f`) should fail the write, as a full disk does.
        SignalKind::from_raw(libc::SIGXFSZ),
    ];
    // Registering a handler disables the default action permanently.
    harmless.into_iter().try_for_each(|kind| signal(kind).map(drop))
}

/// Waits for SIGINT or SIGTERM.
async fn shutdown_signal(interrupt: &mut Signal, terminate: &mut Signal) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Makes SIGINT terminate the process immediately from now on, so that a second Ctrl-C aborts the
/// shutdown.
fn exit_on_interrupt() {
    extern "C" fn handle_sigint(_: libc::c_int) {
        #[allow(unsafe_code, reason = "a signal handler cannot use the safe ways to exit")]
        // SAFETY: `_exit` is async-signal-safe. No cleanup is needed, because acknowledged writes
        // are on disk.
        unsafe {
            libc::_exit(EXIT_INTERRUPTED)
        }
    }
    #[allow(unsafe_code, reason = "tokio cannot unregister a signal handler")]
    // SAFETY: `handle_sigint` may run at any time. It is used instead of the default action, which
    // the kernel does not apply to PID 1 of a container.
    unsafe {
        libc::signal(
            libc::SIGINT,
            handle_sigint as extern "C" fn(libc::c_int) as libc::sighandler_t,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `.ci/checks/etcd access` takes its routes from this page, and fails for one that it cannot
    /// call.
    #[test]
    fn reference_lists_the_action_of_every_route() {
        let mut page = "# Actions\n\nEvery route and RPC requires one action. The \
            [security model](../concepts/security-model.md#roles)\nlists the roles that include it. \
            This page is generated from the route tables.\n\n\
            | Route or RPC | JSON gateway | Action |\n|---|---|---|\n"
            .to_owned();
        for it in routes::all() {
            page += &format!(
                "| `{} {}` | | {:?} |\n",
                it.method,
                it.documented_path(),
                it.permission.action()
            );
        }
        for (path, gateway, action) in hearth_etcd::methods::actions() {
            let gateway = gateway.map(|path| format!("`/v3/{path}` ")).unwrap_or_default();
            page += &format!("| `{path}` | {gateway}| {action:?} |\n");
        }
        hearth_testing::golden::compare("docs/reference/actions.md", &page).unwrap();
    }
}
